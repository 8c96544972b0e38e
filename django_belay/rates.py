"""Read the usage of the caps in ``BELAY["RATES"]``, and change their amounts at runtime.

A ``key`` is a value of the steps' ``rate_key``, and ``7`` is the same key as ``"7"``. Omit it for a cap that is not per
key. With django-tenants, it belongs to the current schema. Each function has an async variant with an ``a`` prefix.
An unknown cap and an invalid key or amount raise ``InvalidInput``.
"""

from datetime import date, datetime

from django_belay import conf
from django_belay._api import caps
from django_belay._api.async_wrappers import make_async
from django_belay._api.boundary import writes
from django_belay._api.control import submit
from django_belay.contract.money import Budget, Cost, Dollars, to_dollars
from django_belay.db import storage_for_client
from django_belay.exceptions import InvalidInput
from django_belay.records.step_limits import StepLimit

__all__ = ["aerase", "aget_usage", "aput", "erase", "get_usage", "put"]


def put(name: str, *, key: object = None, usd: Dollars | None = None, tokens: int | None = None) -> None:
    """Replace a cap's amount for one key, in this period and all later ones. Without an amount, restore the setting.

    The amount must have the cap's unit. Jobs that wait at the cap continue if it now has room. Inside ``atomic()``,
    the change takes effect only if the transaction commits.
    """
    cap_key, unit = caps.get_key(name, key), caps.get_cap(name).unit
    if (tokens if unit == "usd" else usd) is not None:
        raise InvalidInput(f"Cap {name!r} counts {unit}. Pass {unit}= instead.")
    try:
        amount = Budget(usd=usd, tokens=tokens)
    except ValueError as error:
        raise InvalidInput(f"Invalid amount for cap {name!r}: {error}") from None
    submit(writes.PutCap(cap_key, amount.usd_micros, tokens), bool)


def get_usage(name: str, *, key: object = None, on: date | None = None) -> Cost:
    """Return the costs that were charged to a cap's key in the current period, or in the period of the date ``on``."""
    cap_key, cap = caps.get_key(name, key), caps.get_cap(name)
    if not isinstance(on, date | None):
        raise InvalidInput(f"on must be a date, got {type(on).__name__}.")
    if isinstance(on, datetime) and on.utcoffset() is None:
        on = on.date()
    limit = StepLimit.from_rates(name, [cap], cap_key.key_hash)
    found = storage_for_client().storage.list_cap_usage(limit, cap.get_period(on or conf.clock().now()))
    return Cost(usd=to_dollars(sum(one.usd_micros for one in found)), tokens=sum(one.tokens for one in found))


def erase(name: str, *, key: object = None) -> None:
    """Delete a key's usage in all periods, and any amount that ``put()`` gave it.

    Inside ``atomic()``, this happens after the commit. A call that is still running is charged as usual.
    """
    submit(writes.EraseUsage(caps.get_key(name, key)), bool)


aput = make_async(put)
aget_usage = make_async(get_usage)
aerase = make_async(erase)
