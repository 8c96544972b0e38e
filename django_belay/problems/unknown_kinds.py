"""Find the unfinished jobs that no worker of their queue has a function for."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from django.db.models import Count, F, Min
from django.db.models.functions import Collate

from django_belay import conf
from django_belay._api.timezones import to_utc
from django_belay.contract.state import INCOMPLETE
from django_belay.db import storage_for_client
from django_belay.engine.options import WorkerOptions
from django_belay.failures import stored_jobs

if TYPE_CHECKING:
    from django_belay.problems.metrics import Worker


def count_unknown_kinds(workers: Sequence[Worker], shared: Collection[str], now: datetime) -> Counter[str]:
    """Count the jobs by kind, except in the ``shared`` queues, which also have workers without heartbeats.

    A job from newer code may only be ahead of its workers. A kind therefore counts once all of them have been
    restarted since its oldest job was enqueued, or that job has waited for as long as a new argument may.
    """
    serving: dict[str, list[Worker]] = {}
    for worker in workers:
        for queue in worker.limits.keys() - shared if worker.status != "gone" else ():
            serving.setdefault(queue, []).append(worker)
    if not serving:
        return Counter()
    is_postgres = conf.get().backend == conf.POSTGRES
    # On PostgreSQL, the index of states, queues and kinds has this collation and omits running jobs.
    columns = {
        f"indexed_{name}": Collate(name, "C") if is_postgres else F(name) for name in ("state", "kind")
    }
    jobs = stored_jobs().order_by().alias(**columns).exclude(state="running")
    jobs = jobs.filter(indexed_state__in=sorted(INCOMPLETE))
    pairs = storage_for_client().storage.list_queue_kinds()
    unknown = {
        (queue, kind)
        for queue, kind in pairs
        if queue in serving and not any(worker.may_know(kind) for worker in serving[queue])
    }
    groups = jobs.filter(indexed_kind__in={kind for _, kind in unknown}).values_list("queue", "kind")
    counts: Counter[str] = Counter()
    for queue, kind, count, oldest in groups.annotate(Count("pk"), Min("inserted_at")):
        if (queue, kind) in unknown:
            restarted_at = min(worker.node.started_at for worker in serving[queue])
            if to_utc(oldest) < max(restarted_at, now - WorkerOptions().new_argument_wait):
                counts[kind] += count
    return counts
