"""An operator's actions on the rate limits of steps."""

from __future__ import annotations

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.engine.options import Quotas
from django_belay.exceptions import InvalidInput
from django_belay.parsing import hint_for
from django_belay.records.step_limits import StepLimit
from django_belay.records.step_lines import LEAD


def get_quotas(name: str) -> Quotas:
    """Return an entry of ``RATES``, or raise ``InvalidInput``."""
    rates = conf.get().rates
    if name not in rates:
        hint = hint_for(name, rates, "Check the spelling.")
        raise InvalidInput(f'Rate limit {name!r} is not in BELAY["RATES"]. {hint}')
    return rates[name]


def lift_pause(name: str) -> int:
    """End the pauses of all keys of a limit, wake its next jobs, and return how many keys were paused."""
    quotas, storage, clock = get_quotas(name), storage_for_client().storage, conf.clock()
    limit = StepLimit.from_rates(name, quotas, "")
    lifted = storage.lift_step_pauses(limit.pause_bucket, now=clock.now())
    # Every line is searched, so that repeating an interrupted call completes it. Workers go on from there.
    paused = [queue.name for queue in storage.list_queues() if queue.paused]
    for line_name, key_hash, _ in storage.list_step_lines({}, due_at=None):
        if line_name == name:
            line = StepLimit.from_rates(name, quotas, key_hash)
            storage.wake_step_waiters(line, skipped=paused, lead=LEAD, now=clock.now())
    return lifted
