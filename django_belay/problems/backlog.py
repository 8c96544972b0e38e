"""Find the backlog that more workers can reduce: the due jobs that no pause or limit of their queue holds back."""

from __future__ import annotations

from collections import Counter
from datetime import datetime

from django.db.models import Count

from django_belay import conf
from django_belay.contract.admission import MAX_COUNT
from django_belay.db import storage_for_client
from django_belay.failures import stored_jobs
from django_belay.queues import QueueInfo
from django_belay.records.step_limits import get_signatures
from django_belay.storage.base import QueueStats
from django_belay.storage.base.backlog import Backlog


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
    now: datetime,
) -> Backlog:
    """Return the jobs of a queue that another worker could start now, if it had ``local_limit`` as its limit."""
    limits, count = info.effective.limits, 0 if info.is_paused else stats.ready
    count = min(count, limits.get_queue_room(running=leased, spent=rate_spent).jobs)
    if count <= 0:
        return Backlog()
    if limits.get_key_room(running=0, spent=0, local_limit=local_limit).jobs >= MAX_COUNT:
        return Backlog(count=count, since=stats.oldest_ready_at)

    storage, rates = storage_for_client().storage, conf.get().rates
    parts = [storage.find_key_backlog(stats.queue, limits, local_limit=local_limit, now=now)]
    # The jobs that a worker has yet to wake for a step's rate limit count as due, but their keys are unknown.
    lines = storage.count_unwoken_jobs(get_signatures(rates), now=now) if rates else []
    parts += [Backlog(count=size, since=since) for queue, _, size, since in lines if queue == stats.queue]
    return Backlog(
        count=min(count, sum(part.count for part in parts)),
        since=min((part.since for part in parts if part.since), default=None),
    )
