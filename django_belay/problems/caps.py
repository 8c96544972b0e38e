"""List the usage of a cap's keys, for the admin and ``belay_rate``."""

from contextlib import suppress
from datetime import date

from django_belay import conf
from django_belay._api import caps, reach
from django_belay.db import storage_for_client
from django_belay.exceptions import InvalidInput
from django_belay.parsing import clean
from django_belay.records.quotas import CapUsage, Quota
from django_belay.records.step_limits import StepLimit


def parse_period(cap: Quota, text: str) -> str:
    """Return the period that contains a date, or the current one if the text is blank. A month needs no day."""
    if not (text := clean(text)):
        return cap.get_period(conf.clock().now())
    for day in (text, f"{text}-01") if cap.resets == "monthly" else (text,):
        with suppress(ValueError):
            return cap.get_period(date.fromisoformat(day))
    raise InvalidInput(
        f"{text[:40]!r} is not a period of this cap. Use a form like {cap.get_period(date(2030, 1, 31))}."
    )


def list_usage(name: str, period: str) -> list[CapUsage]:
    """Return the keys that have usage in a period or an amount of their own, starting with the highest usage."""
    cap, tenant = caps.get_cap(name), reach.get_tenant()
    found = storage_for_client().storage.list_cap_usage(StepLimit.from_rates(name, [cap], ""), period)
    return [one for one in found if tenant in (None, one.schema) or not cap.per_key]
