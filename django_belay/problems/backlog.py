"""Find the backlog that more workers can reduce: the due jobs that no pause or limit of their queue holds back."""

from collections import Counter
from dataclasses import replace
from datetime import datetime

from django.db.models import Count

from django_belay import conf
from django_belay.contract.admission import MAX_COUNT, Limits
from django_belay.contract.queue_opts import MAX_LIMIT
from django_belay.db import storage_for_client
from django_belay.failures import stored_jobs
from django_belay.queues import QueueInfo
from django_belay.records.step_limits import get_signatures
from django_belay.storage.base import QueueStats
from django_belay.storage.base.backlog import Backlog, add_up


def count_leased(now: datetime) -> Counter[str]:
    """Return the running jobs of each queue that count toward its limit, which those of a dead worker don't."""
    jobs = stored_jobs().running().filter(lease_until__gt=now).order_by()
    return Counter(dict(jobs.values_list("queue").annotate(count=Count("pk"))))


def find_backlog(
    stats: QueueStats,
    info: QueueInfo,
    *,
    leased: int = 0,
    rate_spent: int = 0,
    local_limit: int = MAX_COUNT,
    key: str | None = None,
    now: datetime,
) -> Backlog:
    """Return the jobs of a queue that another worker could start now, if it had ``local_limit`` as its limit.

    Args:
        key: The partition key of the due jobs in ``stats``, if they all have one. ``rate_spent`` is then its own.
    """
    limits, due = info.effective.limits, Backlog(count=stats.ready, since=stats.oldest_ready_at)
    if info.is_paused or not due.count:
        return Backlog()
    room, empty = (
        limits.get_queue_room(running=leased, spent=rate_spent),
        limits.get_queue_room(running=0, spent=0),
    )
    idle_key = limits.get_key_room(running=0, spent=0, local_limit=local_limit)
    if room.jobs > 0 and idle_key.jobs < MAX_COUNT:
        if key is None:
            due = _find_key_backlog(stats.queue, limits, local_limit, now)
        else:
            running = _count_running(stats.queue, limits, key, now)
            own = limits.get_key_room(running=running, spent=rate_spent, local_limit=local_limit)
            due = add_up([(key, due, own)], idle_key)
    whole = add_up([(None, replace(due, count=min(due.count, stats.ready)), room)], empty)
    return replace(whole, held=whole.held + due.held)


def _find_key_backlog(queue: str, limits: Limits, local_limit: int, now: datetime) -> Backlog:
    storage, rates = storage_for_client().storage, conf.get().rates
    parts = [storage.find_key_backlog(queue, limits, local_limit=local_limit, now=now)]
    # The jobs that a worker has yet to wake for a step's rate limit count as due, but their keys are unknown.
    lines = storage.count_unwoken_jobs(get_signatures(rates), now=now) if rates else []
    parts += [Backlog(count=size, since=since) for name, _, size, since in lines if name == queue]
    return Backlog(
        count=sum(part.count for part in parts),
        since=min((part.since for part in parts if part.since), default=None),
        held=parts[0].held,
    )


def _count_running(queue: str, limits: Limits, key: str, now: datetime) -> int:
    assert limits.partition is not None
    jobs = stored_jobs().running().filter(queue=queue, lease_until__gt=now).order_by()
    documents = jobs.values_list(limits.partition.column, flat=True)[:MAX_LIMIT]
    return sum(limits.partition.get_key(document) == key for document in documents)
