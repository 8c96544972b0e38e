"""Inserting jobs (§5)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from functools import partial
from operator import attrgetter
from typing import Any

from django_belay.contract.job import NewJob
from django_belay.contract.notification import PokePolicy
from django_belay.exceptions import Conflict, JobNotFound
from django_belay.storage.base import Inserted
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.pins import UNPINNED, Pin, PinMixin
from django_belay.storage.postgres.rows import json_text
from django_belay.storage.postgres.session import Run, Transaction, atomically

# An insert is retried when it conflicts on a unique key but the job holding the key is not visible, for
# example because that job has just finished.
MAX_TRIES = 10

_OPTIONAL = (
    "partition_key", "ready_at", "workflow_id", "wf_name", "wf_deps", "wf_ignore", "cron_name",
    "cron_slot", "unique_key", "unique_mode", "parent_id", "budget_usd_micros", "budget_tokens",
)  # fmt: skip

# The insert_uniform statement takes one value for each of these columns, and leaves the rest at their defaults.
_SHARED = (
    "kind", "queue", "priority", "max_attempts", "partition_key", "ready_at", "budget_usd_micros",
    "budget_tokens",
)  # fmt: skip
_get_shared = attrgetter(*_SHARED)
_get_rest = attrgetter("state", *(name for name in _OPTIONAL if name not in _SHARED))
_DEFAULTS = _get_rest(NewJob(kind=""))

_ID_CONFLICT = (
    "Could not insert a job because its ID is already in use. Nothing was inserted. The sequence of "
    "belay_jobs.id is behind the table, which can happen after a restore. "
    "Reset it with setval(pg_get_serial_sequence('belay_jobs', 'id'), <highest ID>)."
)


class InsertMixin(PinMixin):
    def insert_jobs(self, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted]:
        if not jobs:
            return []
        pokes = get_queues_to_poke(jobs, poke=self.poke, now=now)
        parent = self._find_pin([jobs[0].parent_id])
        insert = _insert_uniform if _are_uniform(jobs) else partial(insert_rows, parent=parent)
        # One statement needs no transaction of its own, which saves round trips.
        if len(jobs) == 1 or (insert is _insert_uniform and not self.session.is_joined()):
            return insert(self.session.run, jobs, pokes=pokes, now=now)
        return atomically(self.session, lambda opened: insert(opened.run, jobs, pokes=pokes, now=now))


def insert_follow_ups(
    transaction: Transaction, jobs: Sequence[NewJob], *, poke: PokePolicy, now: datetime
) -> None:
    """Insert jobs, if there are any, in an open transaction. Their queues are notified when it commits."""
    if jobs:
        insert_rows(transaction.run, jobs, pokes=get_queues_to_poke(jobs, poke=poke, now=now), now=now)


def get_queues_to_poke(jobs: Iterable[NewJob], *, poke: PokePolicy, now: datetime) -> list[str]:
    """Return the queues to notify about these jobs, except those whose notifications are throttled."""
    queues = {
        job.queue for job in jobs if job.state == "ready" and (job.ready_at is None or job.ready_at <= now)
    }
    return poke.due(queues, now=now)


def _are_uniform(jobs: Sequence[NewJob]) -> bool:
    """Return whether the jobs differ only in their input and have no key, workflow or parent."""
    shared, meta = _get_shared(jobs[0]), jobs[0].meta  # Equal metadata may differ as JSON: 1 == True.
    return all(
        job.meta is meta and _get_shared(job) == shared and _get_rest(job) == _DEFAULTS for job in jobs
    )


def _insert_uniform(
    run: Run, jobs: Sequence[NewJob], *, pokes: Sequence[str], now: datetime
) -> list[Inserted]:
    params = dict(
        zip(_SHARED, _get_shared(jobs[0]), strict=True),
        meta=json_text(jobs[0].meta),
        inputs=json_text([job.input for job in jobs]),
        poke=notify.build_payloads(pokes).get(jobs[0].queue) if pokes else None,
        now=now,
    )
    try:
        return [Inserted(job_id=job_id, state="ready") for job_id, _ in sorted(run("insert_uniform", params))]
    except Conflict as error:
        raise Conflict(_ID_CONFLICT) from error


def insert_rows(
    run: Run, jobs: Sequence[NewJob], *, pokes: Sequence[str], now: datetime, parent: Pin = UNPINNED
) -> list[Inserted]:
    results: dict[int, Inserted] = {}
    pending = list(range(len(jobs)))
    payloads = notify.build_payloads(pokes)
    params = {"poked": list(payloads), "pokes": list(payloads.values()), "now": now, **parent.params}
    for _ in range(MAX_TRIES):
        rows = run("insert_jobs", {**params, "rows": json_text([_build_row(jobs[n]) for n in pending])})
        if not rows:
            raise JobNotFound(parent.job_id)
        for n, (job_id, added, holder_id, holder_state, _) in zip(pending, rows, strict=True):
            if added:
                results[n] = Inserted(job_id=job_id, state=jobs[n].state)
            elif holder_id is not None:
                results[n] = Inserted(job_id=holder_id, state=holder_state, duplicate=True)
            elif _get_key(jobs[n]) is None:
                raise Conflict(_ID_CONFLICT)
        pending = [n for n in pending if n not in results]
        if not pending:
            return [results[n] for n in range(len(jobs))]
    raise Conflict(
        f"Could not insert the job with key {_get_key(jobs[pending[0]])!r} or find its duplicate after "
        f"{MAX_TRIES} tries (jobs affected: {len(pending)}). Nothing was inserted. If this happens again, "
        "check that the sequence of belay_jobs.id is not behind the table's highest ID."
    )


def _build_row(job: NewJob) -> dict[str, Any]:
    row = {
        "kind": job.kind,
        "queue": job.queue,
        "input": job.input,
        "meta": job.meta,
        "state": job.state,
        "priority": job.priority,
        "max_attempts": job.max_attempts,
    }
    for name in _OPTIONAL:
        value = getattr(job, name)
        if value is not None and value != ():
            row[name] = value
    return row


def _get_key(job: NewJob) -> str | None:
    return job.unique_key if job.unique_key is not None else job.cron_name
