"""Complete the statistics of queues that the storage backend returns."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from django_belay import conf
from django_belay.storage import base
from django_belay.storage.base import QueueStats


def add_unwoken_jobs(stats: Sequence[QueueStats], storage: base.Storage, now: datetime) -> list[QueueStats]:
    """Count the jobs that a step's rate limit has room for as due, although no worker has woken them."""
    # The storage backend has loaded this. A process that opens none does not need it.
    from django_belay.records.step_limits import get_signatures

    by_queue, rates = {one.queue: one for one in stats}, conf.get().rates
    unwoken = storage.count_unwoken_jobs(get_signatures(rates), now=now) if rates else []
    for queue, state, count, since in unwoken:
        one = by_queue.get(queue) or QueueStats(queue=queue)
        waiting, stopped_at = one.scheduled if state == "ready" else one.awaiting, one.stopped_at
        if stopped_at is not None and waiting >= stopped_at:  # What remains is still a lower bound.
            stopped_at = max(min(stopped_at, waiting - count), 0)
        by_queue[queue] = replace(
            one,
            ready=one.ready + count,
            scheduled=max(one.scheduled - count, 0) if state == "ready" else one.scheduled,
            awaiting=max(one.awaiting - count, 0) if state == "awaiting" else one.awaiting,
            oldest_ready_at=min(since, one.oldest_ready_at or since),
            stopped_at=stopped_at,
        )
    return list(by_queue.values())
