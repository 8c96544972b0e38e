"""Inserting jobs (§5)."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from operator import attrgetter
from typing import Any

from django_belay.contract.job import Job, NewJob
from django_belay.contract.names import workflow_lock
from django_belay.contract.notification import PokePolicy
from django_belay.contract.state import is_terminal
from django_belay.contract.workflow_graph import duplicate_member_error, duplicate_workflow_error
from django_belay.exceptions import Conflict, JobNotFound, PayloadTooLarge
from django_belay.records import succession
from django_belay.records.debounce import is_next
from django_belay.records.kept_keys import get_erased_key, get_kept_name
from django_belay.records.key_conflicts import check_holder
from django_belay.records.lines import successor_key
from django_belay.records.reserved import UNCHECKED_KEY
from django_belay.storage.base import Inserted
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.lines import LineMixin, list_lines
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.pins import UNPINNED, Pin, PinMixin
from django_belay.storage.postgres.rows import from_row, json_text
from django_belay.storage.postgres.serializable import BlindWriter
from django_belay.storage.postgres.session import Params, Rows, Run, Transaction, atomically
from django_belay.storage.postgres.succession import list_awaited_keys

# An insert is retried when it conflicts on a unique key but the job holding the key is not visible, for
# example because that job has just finished.
MAX_TRIES = 10
#: PostgreSQL closes the connection if a statement exceeds 1 GiB, which would look like an outage.
MAX_INSERT_BYTES = 512 * 2**20

_OPTIONAL = (
    "partition_key", "ready_at", "workflow_id", "wf_name", "wf_deps", "wf_ignore", "cron_name",
    "cron_slot", "unique_key", "unique_mode", "parent_id", "budget_usd_micros", "budget_tokens",
)  # fmt: skip

# The insert_uniform statement takes one value for each of these columns, and leaves the rest at their defaults.
_SHARED = (
    "kind", "queue", "priority", "max_attempts", "partition_key", "ready_at", "budget_usd_micros",
    "budget_tokens",
)  # fmt: skip
_get_input = attrgetter("input")
_get_rest = attrgetter("state", *(name for name in _OPTIONAL if name not in _SHARED))
_get_columns = attrgetter("state", *dict.fromkeys(_SHARED + _OPTIONAL))
_DEFAULTS = _get_rest(NewJob(kind=""))
# The insert_unique statement also takes a unique key.
_UNIQUE = (*_SHARED, "unique_key", "unique_mode")
_get_unique_rest = attrgetter("state", *(name for name in _OPTIONAL if name not in _UNIQUE))
_UNIQUE_DEFAULTS = _get_unique_rest(NewJob(kind=""))

_ID_CONFLICT = (
    "Could not insert a job because its ID is already in use. Nothing was inserted. The sequence of "
    "belay_jobs.id is behind the table, which can happen after a restore. "
    "Reset it with setval(pg_get_serial_sequence('belay_jobs', 'id'), <highest ID>)."
)


class InsertMixin(PinMixin, LineMixin):
    def insert_jobs(self, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted]:
        if not jobs:
            return []
        pokes = get_queues_to_poke(jobs, poke=self.poke, now=now)
        insert: Callable[..., list[Inserted]]
        # Jobs without a key take one statement, and a spawn completes a partial insert when it is repeated (§8.4).
        if _are_uniform(jobs):
            insert, needs_transaction = _insert_uniform, False
        elif len(jobs) == 1 and _is_plain_unique(jobs[0]):
            return _insert_unique(self.session.run, jobs[0], pokes=pokes, now=now, blind=self.blind)
        else:
            insert = partial(insert_rows, parent=self._find_pin([jobs[0].parent_id]), blind=self.blind)
            needs_transaction = any(_get_key(job) is not None and job.parent_id is None for job in jobs)
        if len(jobs) == 1 or not (needs_transaction or self.session.is_joined()):
            inserted = insert(self.session.run, jobs, pokes=pokes, now=now)
        else:
            inserted = atomically(self.session, lambda opened: insert(opened.run, jobs, pokes=pokes, now=now))
        if insert is not _insert_uniform:
            # The caller merges debounced calls, because it needs to know which jobs took them.
            serial = (job for job in jobs if job.state == "held" and not is_next(job.unique_key))
            self._advance_after_commit([*list_lines(serial), *list_awaited_keys(jobs, inserted)], now)
        return inserted

    def insert_workflow(
        self, jobs: Sequence[NewJob], workflow_id: str, *, now: datetime, is_unused_id: bool = False
    ) -> list[Inserted]:
        """Insert the members of a new workflow. If any has a unique key, the caller must open a transaction."""
        # The lock serializes inserts with the same workflow ID, so that the second one sees the first.
        lock = {"classes": [0], "names": [workflow_lock(workflow_id)], **timeout_params(None)}

        def run(name: str, params: Params) -> Rows:
            return self.session.run_together(
                ["lock_advisory", name], {**lock, **params, "is_unused_id": is_unused_id}
            )[1]

        pokes = get_queues_to_poke(jobs, poke=self.poke, now=now)
        inserted = insert_rows(run, jobs, pokes=pokes, now=now, new_workflow=workflow_id, blind=self.blind)
        for job, result in zip(jobs, inserted, strict=True):
            if result.duplicate:
                raise duplicate_member_error(job, result.job_id, result.state)
        return inserted


def insert_follow_ups(
    transaction: Transaction,
    jobs: Sequence[NewJob],
    *,
    poke: PokePolicy,
    now: datetime,
    blind: BlindWriter | None = None,
) -> list[Inserted]:
    """Insert jobs, if there are any, in an open transaction. Their queues are notified when it commits."""
    if not jobs:
        return []
    pokes = get_queues_to_poke(jobs, poke=poke, now=now)
    return insert_rows(transaction.run, jobs, pokes=pokes, now=now, blind=blind)


def get_queues_to_poke(jobs: Iterable[NewJob], *, poke: PokePolicy, now: datetime) -> list[str]:
    """Return the queues to notify about these jobs, except those whose notifications are throttled."""
    queues = set()
    for job in jobs:
        if job.state == "ready" and (job.ready_at is None or job.ready_at <= now):
            queues.add(job.queue)
    return poke.due(queues, now=now)


def _are_uniform(jobs: Sequence[NewJob]) -> bool:
    """Return whether the jobs differ only in their input and have no key, workflow or parent."""
    first = jobs[0]
    if _get_rest(first) != _DEFAULTS:
        return False
    if len(jobs) == 1:
        return True
    columns = _get_columns(first)  # Equal metadata may differ as JSON: 1 == True.
    return all(job.meta is first.meta and _get_columns(job) == columns for job in jobs)


def _build_shared_params(job: NewJob, pokes: Sequence[str], now: datetime) -> dict[str, Any]:
    return {
        "kind": job.kind,
        "queue": job.queue,
        "meta": json_text(job.meta) if job.meta else "{}",
        "priority": job.priority,
        "max_attempts": job.max_attempts,
        "partition_key": job.partition_key,
        "ready_at": job.ready_at,
        "budget_usd_micros": job.budget_usd_micros,
        "budget_tokens": job.budget_tokens,
        "poke": notify.build_payloads(pokes).get(job.queue) if pokes else None,
        "now": now,
    }


def _insert_uniform(
    run: Run, jobs: Sequence[NewJob], *, pokes: Sequence[str], now: datetime
) -> list[Inserted]:
    params = _build_shared_params(jobs[0], pokes, now)
    params["inputs"] = json_text(list(map(_get_input, jobs)))
    rows = _run_insert(run, "insert_uniform", params)
    return [Inserted(job_id, "ready") for job_id, _ in sorted(rows)]


def _is_plain_unique(job: NewJob) -> bool:
    """Return whether a ready job keeps its unique key when it finishes, and has no workflow, schedule or parent."""
    return job.unique_mode in ("window", "always") and _get_unique_rest(job) == _UNIQUE_DEFAULTS


def _insert_unique(
    run: Run, job: NewJob, *, pokes: Sequence[str], now: datetime, blind: BlindWriter | None
) -> list[Inserted]:
    params = _build_shared_params(job, pokes, now)
    params.update(input=json_text(job.input), unique_key=job.unique_key, unique_mode=job.unique_mode)
    params["kept_name"] = get_kept_name(job.unique_key, job.unique_mode)
    params["erased_key"] = get_erased_key(job.unique_key, job.unique_mode)
    for job_id, state, holder_kind in run("insert_unique", params):
        if holder_kind is None or check_holder(job, job_id, holder_kind, now=now) is None:
            return [Inserted(job_id=job_id, state=state, duplicate=holder_kind is not None)]
    return insert_rows(run, [job], pokes=pokes, now=now, blind=blind)


def _run_insert(run: Run, name: str, params: Params) -> Rows:
    text = params["rows"] if "rows" in params else params["inputs"]
    if len(text) > MAX_INSERT_BYTES // 4 and (size := len(text.encode())) > MAX_INSERT_BYTES:
        raise PayloadTooLarge("The group of jobs", size=size, limit=MAX_INSERT_BYTES, setting="a fixed limit")
    try:
        return run(name, params)
    except Conflict as error:
        raise Conflict(_ID_CONFLICT) from error


def insert_rows(
    run: Run,
    jobs: Sequence[NewJob],
    *,
    pokes: Sequence[str],
    now: datetime,
    parent: Pin = UNPINNED,
    new_workflow: str | None = None,
    blind: BlindWriter | None = None,
) -> list[Inserted]:
    results: dict[int, Inserted] = {}
    pending = {n: _build_call(job) for n, job in enumerate(jobs)}
    if blind and any(job.caller_id and succession.is_replacing(job) for job in jobs):
        blind = None  # Only the key's holder tells whether the job would replace itself.
    payloads = notify.build_payloads(pokes)
    params = {"poked": list(payloads), "pokes": list(payloads.values()), "now": now, **parent.params}
    params.update(looks_up=None if blind else True, is_unused_id=False)
    for _ in range(MAX_TRIES):
        params.update(rows=json_text(list(pending.values())), new_workflow=new_workflow)
        rows = _run_insert(run, "insert_jobs", params)
        if blind and rows and rows[0][0] is None and rows[0][2] is None:  # It has neither an ID nor a holder.
            kept_names = [row["kept_name"] for row in pending.values() if "kept_name" in row]
            erased_keys = [row["erased_key"] for row in pending.values() if "erased_key" in row]
            unchecked = params | {"rows": json_text(list(map(_mark_unchecked, pending.values())))}
            rows = blind.insert(partial(_run_insert, run), unchecked, erased_keys, kept_names)
        if not rows:
            raise duplicate_workflow_error(new_workflow) if new_workflow else JobNotFound(parent.job_id)
        new_workflow = None  # A retry would find the members that were just inserted.
        for n, row in zip(pending, rows, strict=True):
            job_id, added, holder_id, holder_state, holder_kind, is_cancelled, _ = row
            if added:
                results[n] = Inserted(job_id=job_id, state=pending[n]["state"])
            elif holder_id is None:
                continue
            elif error := check_holder(jobs[n], holder_id, holder_kind, now=now):
                keyless = replace(jobs[n], unique_key=None, unique_mode=None)
                pending[n] = _build_row(keyless) | {"state": "failed", "errors": [error]}
            elif "next_key" in pending[n] and (
                is_terminal(holder_state) or _must_succeed(run, jobs[n], holder_id, is_cancelled)
            ):
                pending[n] = _build_row(succession.make_successor(jobs[n]))
            else:
                results[n] = Inserted(job_id=holder_id, state=holder_state, duplicate=True)
        pending = {n: row for n, row in pending.items() if n not in results}
        if not pending:
            return [results[n] for n in range(len(jobs))]
    raise Conflict(
        f"Could not insert the job with key {_get_key(jobs[min(pending)])!r} or find its duplicate after "
        f"{MAX_TRIES} tries (jobs affected: {len(pending)}). If this happens again, "
        "check that the sequence of belay_jobs.id is not behind the table's highest ID."
    )


def _mark_unchecked(row: dict[str, Any]) -> dict[str, Any]:
    """Leave the search for a plain call's earlier holders to the worker that claims it."""
    is_plain = "next_key" in row and "called_key" not in row
    return row | {"meta": {**row["meta"], UNCHECKED_KEY: True}} if is_plain else row


def _must_succeed(run: Run, job: NewJob, holder_id: int, is_cancelled: bool) -> bool:
    """Return whether a call waits for its key, instead of being a duplicate of the job that has or awaits it."""
    if not (
        succession.is_replacing(job) or succession.is_stopping(job, holder_id, cancel_requested=is_cancelled)
    ):
        return False

    def find_job(job_id: int) -> Job | None:
        rows = run("get_job", {"id": job_id})
        return from_row(Job, rows[0]) if rows else None

    return not succession.is_own_call(job, holder_id, find_job)


def _build_call(job: NewJob) -> dict[str, Any]:
    """Return the row to try first, which is inserted only if no job has its key or waits for it."""
    if not succession.may_succeed(job):
        return _build_row(job)
    next_key = successor_key(str(job.unique_key))
    if succession.is_replacing(job):
        row = _build_row(succession.make_successor(job))
        return row | {"next_key": next_key, "called_key": job.unique_key}
    return _build_row(job) | {"next_key": next_key}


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
    if kept_name := get_kept_name(job.unique_key, job.unique_mode):
        row["kept_name"] = kept_name
    if job.unique_mode in ("window", "always") and (key := get_erased_key(job.unique_key, job.unique_mode)):
        row["erased_key"] = key
    return row


def _get_key(job: NewJob) -> str | None:
    return job.unique_key if job.unique_key is not None else job.cron_name
