"""Find the calls without a result whose idempotency key a service may have forgotten. Repeating one could pay twice."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from django_belay.contract.job import Step
from django_belay.records.call_keys import find_key_records
from django_belay.records.reserved import FAILED
from django_belay.records.unfinished_calls import list_unanswered

#: How long Stripe's v1 API is sure to remember a key.
KEY_LIFETIME: Final = timedelta(days=1)


def list_old_calls(steps: Sequence[Step], now: datetime) -> list[str]:
    """Return the calls that the job's next run would repeat with a key that is older than ``KEY_LIFETIME``."""
    records, before = find_key_records(steps), now - KEY_LIFETIME
    # A key is as old as its first record, even if a deployment has moved its call since.
    old = {
        records[step.name].key_name
        for step in steps
        if step.name in records and step.inserted_at and step.inserted_at < before
    }
    if not old:
        return []
    keys = {record.call: record.key_name for record in records.values()}
    # No run repeats a call whose failure is recorded, or one inside a step that has an outcome.
    outcomes = {step.name.removeprefix(FAILED) for step in steps}
    return [
        call
        for call, parents in list_unanswered([], steps).items()
        if keys.get(call) in old and outcomes.isdisjoint((call, *parents))
    ]
