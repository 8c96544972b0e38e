"""Apply operator actions to jobs (§8.6)."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import groupby

from django_belay.contract.actions import (
    Action,
    Cancel,
    Dismiss,
    Erase,
    NewDeadline,
    Reschedule,
    Retry,
    Subject,
    Transition,
    Unfreeze,
    Update,
)
from django_belay.contract.job import Job, Step
from django_belay.contract.outcome import Changes, iso
from django_belay.contract.state import is_terminal
from django_belay.exceptions import Conflict, Contended
from django_belay.records import cancel_requests, deadlines, resumption
from django_belay.records.cleanup import CLEANUP_STARTS, NEEDED, NOT_RESUMABLE, find_own_children, is_spared
from django_belay.records.compensations import DECLARED
from django_belay.records.copies import KEY_PREFIXES
from django_belay.records.lines import is_successor, must_rejoin, successor_key
from django_belay.records.reserved import RETRYING_SCOPE
from django_belay.storage.base import trees
from django_belay.storage.base.control import Controlled, ControlStorage
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.changes import JobRow, read_rows
from django_belay.storage.postgres.erasure import erase
from django_belay.storage.postgres.grouping import chunks
from django_belay.storage.postgres.lines import LineMixin
from django_belay.storage.postgres.pins import Pin, PinMixin
from django_belay.storage.postgres.read import list_links
from django_belay.storage.postgres.rows import from_row, json_text
from django_belay.storage.postgres.session import Params, Rows, Transaction, atomically
from django_belay.storage.postgres.succession import find_holders
from django_belay.storage.postgres.transitions import Intent, TransitionResult, apply_transition
from django_belay.storage.postgres.waits import read_waits

# Jobs per transaction. Each job may lock a workflow and a signal scope.
CHUNK_SIZE = 250
# A running job can keep spawning children until it notices the cancellation, so limit the rescans.
MAX_TREE_SCANS = 20


class ControlMixin(PinMixin, LineMixin, ControlStorage):
    def control(self, action: Action, job_ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        if isinstance(action, Erase):
            return [self.erase_child(pk, (), now=now) for pk in job_ids]
        if isinstance(action, Dismiss):
            return [result for chunk in chunks(job_ids, CHUNK_SIZE) for result in self._dismiss(chunk)]
        if isinstance(action, Update):
            return [self._update(action, job_id, now) for job_id in job_ids]
        if isinstance(action, Cancel) and action.tree:
            return list(self._cancel_trees(action, job_ids, now))
        if isinstance(action, Retry) and action.is_grouped and len(job_ids) > 1:
            return self._retry_in_order(action, job_ids, now)
        return self._transition(action, job_ids, now, size=CHUNK_SIZE if action.is_grouped else 1)

    def erase_child(self, job_id: int, holder_ids: Sequence[int], *, now: datetime) -> Controlled:
        return _to_result(job_id, atomically(self.session, partial(erase, job_id, holder_ids)))

    def find_leaves(self, job_ids: Sequence[int]) -> list[int]:
        return [job_id for (job_id,) in self.session.run("find_leaves", {"ids": list(job_ids)})]

    def find_copies(self, job_ids: Sequence[int]) -> list[Job]:
        rows = self.session.run("find_copies", {"ids": list(job_ids), "prefixes": list(KEY_PREFIXES)})
        return [Job(*row) for row in rows]

    def _dismiss(self, ids: Sequence[int]) -> Iterator[Controlled]:
        rows = atomically(
            self.session, lambda transaction: transaction.run("dismiss_jobs", {"ids": list(ids)})
        )
        states = {row[0]: row[1] for row in rows}
        dismissed = {row[0] for row in rows if row[2]}
        for job_id in ids:
            state = states.get(job_id)
            if job_id in dismissed:
                yield Controlled(job_id=job_id, state=state)
            else:
                yield Controlled.missing(job_id) if state is None else Controlled.refused(job_id, state)

    def _update(self, action: Update, job_id: int, now: datetime) -> Controlled:
        columns = action.get_columns()
        params = {**columns._asdict(), **self._pin(job_id).params, "states": list(action.get_states())}
        params |= {"ready_at_iso": columns.ready_at and iso(columns.ready_at), "now": now}
        rows = self.session.run("update_job", {**params, "is_move": columns.is_move})
        result = _to_result(job_id, rows)
        if result.state and not result.done:
            return Controlled.not_updated(action, job_id, result.state)
        if result.done and isinstance(action, Reschedule) and action.deadline:
            self.session.run("set_deadline", _encode_deadline(action.deadline, [job_id], now))
        if result.done and columns.should_notify(rows[0][1], now):
            notify.send(self.session.run, poke=self.poke, queues=[rows[0][2]], now=now)
        return result

    def _transition(
        self, action: Transition, ids: Sequence[int], now: datetime, *, size: int, is_last_try: bool = False
    ) -> list[Controlled]:
        """Apply a transition to ``size`` jobs per transaction."""
        results: list[Controlled] = []
        lines: set[str | None] = set()
        for chunk in chunks(ids, size):
            try:
                results += atomically(self.session, partial(self._apply_action, action, chunk, lines, now))
            except Conflict:
                # Two retried jobs share a unique key, or another job took it after the check. Try each job
                # again to find out which.
                if is_last_try or self.session.is_joined():
                    raise
                results += self._transition(action, chunk, now, size=1, is_last_try=len(chunk) == 1)
        self._advance_after_commit(lines, now)
        return results

    def _apply_action(
        self,
        action: Transition,
        ids: Sequence[int],
        lines: set[str | None],
        now: datetime,
        transaction: Transaction,
    ) -> list[Controlled]:
        """Apply a transition in one transaction, and add the jobs' lines to ``lines``."""
        rows = read_rows(transaction, ids)
        lines.update(row.line for row in rows.values())
        if isinstance(action, Unfreeze) or (isinstance(action, Cancel) and not action.automatic):
            keys = [successor_key(key) for row in rows.values() if (key := row.released_key)]
            lines.update(find_holders(transaction.run, keys) if keys else ())
        if not rows:
            return [Controlled.missing(job_id) for job_id in ids]
        special = dict(_find_blocked(transaction, action, rows.values())) if isinstance(action, Retry) else {}
        intents = [_intent(transaction, action, row, now) for row in rows.values() if row.id not in special]
        check = partial(_exclude_cleanups, action) if isinstance(action, Retry) else None
        applied = apply_transition(transaction, intents, check=check, poke=self.poke, now=now)
        if isinstance(action, Retry):
            transaction.run("reset_retried", {"ids": list(applied.changes)})
            for name, prefix in resumption.get_renames(action).items():
                transaction.run("rename_step", {"ids": list(applied.changes), "name": name, "prefix": prefix})
        elif isinstance(action, Cancel):
            # Keep cancelled jobs out of the records that queries for retrying jobs read.
            transaction.send("clear_marks", {"scope": RETRYING_SCOPE, "ids": list(applied.changes)})
            special = _flag_running(transaction, action, ids, applied, now)
        elif isinstance(action, Unfreeze):
            transaction.send("note_unfrozen", {"ids": list(applied.changes), "now": now})
        if isinstance(action, Retry | Unfreeze) and action.deadline:
            transaction.send("set_deadline", _encode_deadline(action.deadline, list(applied.changes), now))
        results = [special[pk] if pk in special else _get_result(applied, pk) for pk in ids]
        if isinstance(action, Retry) and action.has_budget:
            return [self._set_budget(transaction, action, result, now) for result in results]
        return results

    def _set_budget(
        self, transaction: Transaction, action: Retry, result: Controlled, now: datetime
    ) -> Controlled:
        """Set a job's new limits after its retry, and retry the descendants that its budget stopped."""
        if result.code not in (None, "wrong_state"):
            return result
        job = {"job_id": result.job_id}
        stopped = [row[0] for row in transaction.run("find_budget_stopped", job)]
        stopped = list(set(stopped) - _find_refusals(transaction, stopped, Retry()).keys())
        if not (result.done or stopped):
            return result
        limits = {"usd_micros": action.usd_micros, "tokens": action.tokens}
        transaction.run("set_budget", {**job, **limits, "is_shared": not action.excludes_children})
        # Retrying a child job never finishes it, so its parent needs no lock. There may be thousands.
        rows = read_rows(transaction, stopped).values()
        intents = [replace(_intent(transaction, action, row, now), parent_id=None) for row in rows]
        check = partial(_exclude_cleanups, Retry())
        retried = apply_transition(transaction, intents, check=check, poke=self.poke, now=now)
        transaction.run("reset_retried", {"ids": list(retried.changes)})
        return replace(result, reason=None)

    def _retry_in_order(self, action: Retry, job_ids: Sequence[int], now: datetime) -> list[Controlled]:
        # Retry jobs without dependencies first, in separate transactions. Otherwise settlement would still
        # see their old states and cancel their dependents again.
        rows = atomically(self.session, lambda transaction: read_rows(transaction, job_ids))
        roots = [job_id for job_id in job_ids if job_id not in rows or not rows[job_id].has_deps]
        remaining = [job_id for job_id in job_ids if job_id in rows and rows[job_id].has_deps]
        results = dict(zip(roots, self._transition(action, roots, now, size=CHUNK_SIZE), strict=True))
        while remaining:
            retried = self._transition(action, remaining, now, size=CHUNK_SIZE)
            results.update(zip(remaining, retried, strict=True))
            # A job is cancelled again if its dependency is in a later chunk. Repeat while that set shrinks.
            doomed = [result.job_id for result in retried if result.done and result.state == "cancelled"]
            remaining = doomed if CHUNK_SIZE < len(remaining) > len(doomed) else []
        return [results[job_id] for job_id in job_ids]

    def _cancel_trees(self, action: Cancel, job_ids: Sequence[int], now: datetime) -> Iterator[Controlled]:
        """Cancel each tree in turn. Consecutive jobs that are a whole tree by themselves share a transaction."""
        for chunk in chunks(job_ids, CHUNK_SIZE):
            leaves = set(self.find_leaves(chunk)) if len(chunk) > 1 else set()
            for is_leaf, ids in groupby(chunk, leaves.__contains__):
                if is_leaf:
                    yield from self._cancel_leaves(action, list(ids), now)
                    continue
                for job_id in ids:
                    links = list_links(self.session, job_id) or [job_id]
                    [root] = self._transition(action, links[-1:], now, size=1)
                    yield from (root, *self._cancel_descendants(action, links, root, now))

    def _cancel_leaves(self, action: Cancel, ids: Sequence[int], now: datetime) -> Iterator[Controlled]:
        roots = self._transition(action, ids, now, size=CHUNK_SIZE)
        leaves = set(self.find_leaves(ids))  # One may have spawned in the meantime.
        for root in roots:
            yield root
            if root.job_id not in leaves:
                yield from self._cancel_descendants(action, [root.job_id], root, now)

    def _cancel_descendants(
        self, action: Cancel, links: Sequence[int], root: Controlled, now: datetime
    ) -> list[Controlled]:
        # Rescan, because running jobs may spawn more children in the meantime.
        action = action.for_descendants()
        if action.automatic:
            return self._cancel_generations(action, links, root, now)
        results: list[Controlled] = []
        seen: set[int] = set()
        for _ in range(0 if root.state is None else MAX_TREE_SCANS):
            descendants = [row[0] for row in self.session.run("find_descendants", {"ids": links})]
            remaining = [descendant for descendant in descendants if descendant not in seen]
            if not remaining:
                break
            results += self._transition(action, remaining, now, size=CHUNK_SIZE)
            seen.update(remaining)
        return results

    def _cancel_generations(
        self, action: Cancel, links: Sequence[int], root: Controlled, now: datetime
    ) -> list[Controlled]:
        if root.state is None or not (root.done or is_terminal(root.state)):
            return []
        results: dict[int, Controlled] = {}

        def cancel(ids: list[int]) -> list[Controlled]:
            new = [pk for pk in ids if pk not in results]
            results.update(zip(new, self._transition(action, new, now, size=CHUNK_SIZE), strict=True))
            return [results[pk] for pk in ids]

        for _ in range(MAX_TREE_SCANS):
            count = len(results)
            members = [
                trees.Descendant(pk, parent_id, first_id if type(first_id) is int else pk, state)
                for pk, parent_id, first_id, state in self.session.run("find_tree_members", {"ids": links})
            ]
            # Read these second. A cleanup records its start before it spawns.
            own = self._read_own_children({member.parent_id for member in members})
            trees.cancel_generations(links, members, own, cancel)
            if len(results) == count:
                break
        return list(results.values())

    def _read_own_children(self, parents: set[int]) -> dict[int, set[int] | None]:
        run, params = self.session.run, {"ids": list(parents), "names": list(CLEANUP_STARTS)}
        return {
            pk: find_own_children([from_row(Step, row) for row in run("get_steps", Pin(pk, None).params)])
            for pk, _ in (run("find_with_steps", params) if parents else ())
        }


def _encode_deadline(deadline: NewDeadline, ids: list[int], now: datetime) -> Params:
    meta = json_text(deadlines.with_deadline({}, deadline.value, now))
    return {"ids": ids, "meta": meta, "if_overdue": deadline.if_overdue, "now": now}


def _intent(transaction: Transaction, action: Transition, job: JobRow, now: datetime) -> Intent:
    def decide(row: JobRow, signal_present: bool) -> Changes | None:
        if row.state not in action.states or row.state == "running":
            return None
        if isinstance(action, Cancel) and is_spared(action, row.state, row.unique_key):
            return None
        has_deps = (row.has_deps and row.workflow_id is not None) or must_rejoin(
            row.unique_key, row.serial_key
        )
        is_waiting = action.resumes_wait and row.await_name is not None
        should_wake = is_waiting and (signal_present or park is None)
        return action.get_changes(Subject(has_deps, is_waiting, should_wake), now)

    park = read_waits(transaction.run, [job]).get(job.id) if action.resumes_wait else None
    if action.resumes_wait:
        return Intent(job_id=job.id, workflow_id=None, parent_id=None, decide=decide, park=park)
    return Intent(job_id=job.id, workflow_id=job.workflow_id, parent_id=job.parent_id, decide=decide)


def _find_blocked(
    transaction: Transaction, action: Retry, rows: Iterable[JobRow]
) -> Iterator[tuple[int, Controlled]]:
    """Yield the ID and result of each job that cannot be retried although its state allows it."""
    rows = [row for row in rows if row.state in Retry.states]
    refusals = _find_refusals(transaction, [row.id for row in rows], action)
    for row in rows:
        if row.id in refusals:
            yield row.id, Controlled(job_id=row.id, state=row.state, reason=refusals[row.id])
        elif row.unique_key is not None and (row.unique_mode == "incomplete" or is_successor(row.unique_key)):
            keys = {"unique_key": row.unique_key, "next_key": successor_key(row.unique_key)}
            holders = transaction.run("find_key_holder", {**keys, "job_id": row.id})
            if holders:
                yield row.id, Controlled.blocked(row.id, row.state, holder_id=holders[0][0])


def _find_refusals(transaction: Transaction, ids: list[int], action: Retry) -> dict[int, str]:
    """Return the reason for each job whose history prevents a retry. For most jobs, this takes two queries in all."""

    def read_steps(job_id: int) -> list[Step]:
        return [from_row(Step, row) for row in transaction.run("get_steps", Pin(job_id, None).params)]

    def get_state(key: str) -> str | None:
        rows = transaction.run("find_by_unique_key", {"key": key})
        return Job(*rows[0]).state if rows else None

    if not ids:
        return {}
    erased = _find_erased(transaction, ids)
    markers = defaultdict[int, set[str]](set, {job_id: set() for job_id in erased})
    for job_id, name in transaction.run("find_with_steps", {"ids": ids, "names": list(NOT_RESUMABLE)}):
        markers[job_id].add(name)
    reasons = {
        job_id: resumption.find_refusal(
            action,
            job_id,
            names,
            read_steps=partial(read_steps, job_id),
            get_state=get_state,
            is_erased=job_id in erased,
        )
        for job_id, names in markers.items()
    }
    return {job_id: reason for job_id, reason in reasons.items() if reason}


def _find_erased(transaction: Transaction, ids: list[int]) -> set[int]:
    return {row[0] for row in transaction.run("find_erased", {"ids": ids})}


def _exclude_cleanups(action: Retry, transaction: Transaction, ids: list[int]) -> None:
    """Keep the cleanups of jobs from starting until their retry commits. Start over if one has just started."""
    locked = transaction.run("lock_with_steps", {"ids": ids, "names": [NEEDED, DECLARED, *NOT_RESUMABLE]})
    if _find_refusals(transaction, [row[0] for row in locked], action):
        raise Contended("A job began to undo its work before it could be locked. Retry the operation.")
    if _find_erased(transaction, ids):
        raise Contended("A job was erased before it could be locked. Retry the operation.")


def _flag_running(
    transaction: Transaction, action: Cancel, ids: Sequence[int], applied: TransitionResult, now: datetime
) -> dict[int, Controlled]:
    """Request the cancellation of the jobs that are running, and return their results by ID."""
    rows = filter(None, map(applied.rows.get, ids))
    running = {
        row.id: row
        for row in rows
        if row.state == "running" and not is_spared(action, row.state, row.unique_key)
    }
    for row in running.values():
        signals = cancel_requests.list_signals(action, row.id, row.attempt, is_flagged=row.cancel_requested)
        for scope, name, payload in signals:
            signal = {"scope": scope, "name": name, "payload": json_text(payload), "now": now}
            transaction.send("write_signal", {**signal, "job_id": None, "to_job": False})
    if running:
        transaction.run("flag_cancel", {"ids": list(running)})
    return {job_id: Controlled(job_id=job_id, state="running", requested=True) for job_id in running}


def _get_result(applied: TransitionResult, job_id: int) -> Controlled:
    change = applied.get_change(job_id)
    if change is not None:
        return Controlled(job_id=job_id, state=change.state)
    row = applied.rows.get(job_id)
    return Controlled.missing(job_id) if row is None else Controlled.refused(job_id, row.state)


def _to_result(job_id: int, rows: Rows) -> Controlled:
    """Return the result of a statement that selects a job's states before and after it was changed."""
    if not rows:
        return Controlled.missing(job_id)
    before, after, _queue = rows[0]
    return Controlled.refused(job_id, before) if after is None else Controlled(job_id=job_id, state=after)
