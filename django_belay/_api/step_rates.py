"""An operator's actions on the rate limits of steps, and their part in the statistics of queues."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.exceptions import InvalidInput, Unavailable
from django_belay.parsing import hint_for
from django_belay.records.step_limits import StepLimit, get_pause_prefix, get_signatures
from django_belay.storage.base import QueueStats

if TYPE_CHECKING:
    from django_belay.storage.base import Storage


def add_unwoken_jobs(stats: Sequence[QueueStats], storage: Storage, now: datetime) -> list[QueueStats]:
    """Count the jobs that a step's rate limit has room for as due, although no worker has woken them."""
    by_queue, rates = {one.queue: one for one in stats}, conf.get().rates
    unwoken = storage.count_unwoken_jobs(get_signatures(rates), now=now) if rates else []
    for queue, state, count, since in unwoken:
        one = by_queue.get(queue) or QueueStats(queue=queue)
        by_queue[queue] = replace(
            one,
            ready=one.ready + count,
            scheduled=max(one.scheduled - count, 0) if state == "ready" else one.scheduled,
            awaiting=max(one.awaiting - count, 0) if state == "awaiting" else one.awaiting,
            oldest_ready_at=min(since, one.oldest_ready_at or since),
        )
    return list(by_queue.values())


def check_name(name: str) -> None:
    """Raise ``InvalidInput`` unless a limit is in ``RATES`` or still has a line."""
    rates = conf.get().rates
    if name not in rates and not _list_lines(name):
        hint = hint_for(name, rates, "Check the spelling.")
        raise InvalidInput(f'Rate limit {name!r} is not in BELAY["RATES"]. {hint}')


def lift_pause(name: str) -> int:
    """End the pauses of all keys of a limit, and return how many keys were paused. Workers then wake its jobs."""
    check_name(name)
    storage, clock = storage_for_client().storage, conf.clock()
    lifted = storage.lift_step_pauses(get_pause_prefix(name), now=clock.now())
    # This includes the keys that had no pause, so that repeating an interrupted call completes it.
    try:
        for limit in _list_lines(name):
            storage.make_step_line_due(limit, now=clock.now())
    except Unavailable as error:
        raise Unavailable(
            f"Rate limit {name!r} is no longer paused, but its jobs were not woken. "
            f"Run 'belay_rate lift' again. {error}"
        ) from error
    return lifted


def _list_lines(name: str) -> list[StepLimit]:
    lines = storage_for_client().storage.list_step_lines({}, due_at=None)
    return [StepLimit.from_signature(one, signature, key) for one, key, signature in lines if one == name]
