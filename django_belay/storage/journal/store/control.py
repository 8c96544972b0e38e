"""Apply operator actions to jobs (§8.6)."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial

from django_belay.contract import names
from django_belay.contract.actions import (
    Action,
    Cancel,
    Columns,
    Dismiss,
    Erase,
    Reschedule,
    Retry,
    Subject,
    Transition,
    Unfreeze,
    Update,
)
from django_belay.contract.error_entry import mark_dismissed
from django_belay.contract.job import Job, Step
from django_belay.contract.outcome import iso
from django_belay.contract.state import INCOMPLETE, is_terminal
from django_belay.records import cancel_requests, deadlines, resumption
from django_belay.records.cleanup import CLEANUP_STARTS, can_dismiss, find_own_children, is_spared
from django_belay.records.erasure import ERASED
from django_belay.records.lines import get_serial_key, is_successor, must_rejoin, successor_key
from django_belay.records.messages import get_first_id, has_continued
from django_belay.records.reserved import (
    ADDED_KEY,
    CLEANUP,
    FORCED_TIMEOUT,
    IN_LINE,
    RESCHEDULED,
    RETRY,
    RETRYING_SCOPE,
    SHARED_KEY,
    UNFROZEN_AT_KEY,
)
from django_belay.records.shared_budget import is_stopped_by_ancestor, shares_budget
from django_belay.records.step_lines import is_same_time
from django_belay.records.succession import Succession
from django_belay.storage.base import trees
from django_belay.storage.base.control import Controlled, ControlStorage

from . import transitions
from .erasure import erase, list_copies
from .inboxes import list_links
from .operations import Operations, atomic, locked
from .row import Row, check_numbers, row_to_job
from .steps import to_run_status, to_step
from .timestamps import to_datetime
from .transaction import Transaction


class ControlOperations(Operations, ControlStorage):
    """The journal's implementation of :class:`~django_belay.storage.base.control.ControlStorage`."""

    def control(self, action: Action, job_ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        # The results of each transaction are stored with it, in case the request is resent.
        results: list[Controlled] = []
        if action.is_grouped:
            results += self._apply(action.name, now, partial(apply_action, action, job_ids))
        elif isinstance(action, Cancel):
            for part, pk in enumerate(job_ids, 1):
                results += self._apply(action.name, now, partial(cancel_tree, action, pk), part=part)
        else:
            for part, pk in enumerate(job_ids, 1):
                results.append(self._apply(action.name, now, partial(_control_one, action, pk), part=part))
        self._wait()
        if not (isinstance(action, Cancel) and self._is_resent):
            return results
        # No response is stored for a core job, so assume that the first request cancelled it.
        return [
            replace(result, reason=None)
            if result.state == "cancelled" and self.memory.is_core(result.job_id)
            else result
            for result in results
        ]

    @atomic("erase_payload")
    def erase_child(
        self, txn: Transaction, job_id: int, holder_ids: Sequence[int], *, now: datetime
    ) -> Controlled:
        links = list_links(txn, job_id)
        state = txn.get_state(links[-1]) if links else None
        if state not in Erase.states:
            return Controlled.refused(job_id, state) if state else Controlled.missing(job_id)
        erase(txn, links, holder_ids)
        return Controlled(job_id=job_id, state=state)

    @locked
    def find_leaves(self, txn: Transaction, job_ids: Sequence[int]) -> list[int]:
        jobs = map(row_to_job, filter(None, map(txn.find, job_ids)))
        return [
            job.id
            for job in jobs
            if get_first_id(job) == job.id
            and not (has_continued(job) or job.wf_deps or txn.indexes.list_children(job.id))
        ]

    @locked
    def find_copies(self, txn: Transaction, job_ids: Sequence[int]) -> list[Job]:
        return [row_to_job(txn.get(pk)) for pk in list_copies(txn, job_ids)]


def apply_action(action: Action, job_ids: Sequence[int], txn: Transaction) -> list[Controlled]:
    """Apply an action to jobs, then settle their workflows and signal their parents."""
    results: dict[int, Controlled] = {}
    for job_id in job_ids:
        links = list_links(txn, job_id) if isinstance(action, Erase) else []
        row = txn.find(links[-1] if links else job_id)
        if row is None:
            results[job_id] = Controlled.missing(job_id)
        elif isinstance(action, Dismiss) and can_dismiss(row_to_job(row)):
            txn.edit(row)["errors"] = mark_dismissed(row["errors"])
        elif (
            isinstance(action, Dismiss)
            or row["state"] not in action.states
            or (isinstance(action, Cancel) and is_spared(action, row["state"], row["unique_key"]))
        ):
            results[job_id] = Controlled.refused(job_id, row["state"])
        elif isinstance(action, Update) and row["state"] not in action.get_states():
            results[job_id] = Controlled.not_updated(action, job_id, row["state"])
        elif isinstance(action, Retry) and (reason := _find_refusal(txn, job_id, action)):
            results[job_id] = Controlled(job_id=job_id, state=row["state"], reason=reason)
        elif isinstance(action, Retry) and (holder := _take_key(txn, row)) is not None:
            results[job_id] = Controlled.blocked(job_id, row["state"], holder_id=holder)
        elif isinstance(action, Cancel) and row["state"] == "running" and txn.memory.profile != "strict":
            is_flagged = row["cancel_requested"]
            txn.edit(row)["cancel_requested"] = True
            for signal in cancel_requests.list_signals(action, job_id, row["attempt"], is_flagged=is_flagged):
                transitions.write_signal(txn, *signal)
            results[job_id] = Controlled(job_id=job_id, state="running", requested=True)
        elif isinstance(action, Erase):
            erase(txn, links)
            results[job_id] = Controlled(job_id=job_id, state=row["state"])
        elif isinstance(action, Update):
            _update(txn, row, action.get_columns())
        else:
            _transition(txn, row, action)
        deadline = action.deadline if isinstance(action, Retry | Reschedule | Unfreeze) else None
        if deadline and row and job_id not in results:
            updated = txn.edit(row)
            updated["meta"] = deadlines.renew_deadline(updated["meta"], row["kind"], deadline, txn.now)
    transitions.propagate(txn)
    return [
        results[pk] if pk in results else Controlled(job_id=pk, state=txn.get(pk)["state"]) for pk in job_ids
    ]


def _control_one(action: Action, job_id: int, txn: Transaction) -> Controlled:
    [result] = apply_action(action, [job_id], txn)
    if isinstance(action, Retry) and result.code in (None, "wrong_state"):
        return _set_budget(txn, action, result)
    return result


def cancel_tree(action: Cancel, job_id: int, txn: Transaction) -> list[Controlled]:
    """Cancel a job and its unfinished descendants, including those below finished jobs."""
    links = list_links(txn, job_id)
    if action.automatic and links:
        return _cancel_generations(action, links, txn)
    descendants = [pk for pk in txn.indexes.list_descendants(*links) if txn.get_state(pk) in INCOMPLETE]
    root = apply_action(action, links[-1:] or [job_id], txn)
    return root + apply_action(action.for_descendants(), descendants, txn)


def _cancel_generations(action: Cancel, links: Sequence[int], txn: Transaction) -> list[Controlled]:
    [root] = results = apply_action(action, links[-1:], txn)
    if root.state is None or not (root.done or is_terminal(root.state)):
        return results

    def cancel(ids: list[int]) -> list[Controlled]:
        results.extend(applied := apply_action(action.for_descendants(), ids, txn))
        return applied

    relevant = (
        row_to_job(txn.get(pk))
        for pk in txn.indexes.list_descendants(*links)
        if txn.get_state(pk) in INCOMPLETE or txn.indexes.list_children(pk)
    )
    members = [trees.Descendant(job.id, job.parent_id or 0, get_first_id(job), job.state) for job in relevant]
    own = {
        pk: find_own_children(_read_steps(txn, pk))
        for pk in {member.parent_id for member in members}
        if any(name in CLEANUP_STARTS for name in txn.memory.get_step_keys(pk))
    }
    trees.cancel_generations(links, members, own, cancel)
    return results


def _read_steps(txn: Transaction, job_id: int) -> list[Step]:
    return sorted((to_step(row) for _, row in txn.memory.list_steps(job_id)), key=lambda step: step.seq)


def _update(txn: Transaction, row: Row, columns: Columns) -> None:
    updated = txn.edit(row)
    if columns.state is not None:
        if row["state"] != "awaiting":
            updated["await_scope"] = updated["await_name"] = None
        updated["state"] = columns.state
    if columns.ready_at is not None:
        duration = deadlines.get_duration(row["meta"])
        if duration and row["started_at"] is None and (row["ready_at"] or 0) > txn.now_ms:
            updated["meta"] = deadlines.with_deadline(row["meta"], duration, max(columns.ready_at, txn.now))
        updated["ready_at"] = txn.to_due_ms(columns.ready_at)
        steps = txn.memory.get_step_keys(row["id"])
        payload = {"ready_at": iso(columns.ready_at), "next_seq": len(steps) + 1}
        if any(name.startswith(RETRY) for name in steps):
            transitions.write_signal(txn, names.job_scope(row["id"]), RESCHEDULED, payload)
        if row["state"] == "awaiting":
            transitions.write_signal(txn, names.job_scope(row["id"]), FORCED_TIMEOUT, payload)
    if columns.is_move and has_time_from_line(txn, row):
        updated["ready_at"] = min(row["ready_at"] or 0, txn.now_ms)
    if columns.queue is not None:
        updated["queue"] = columns.queue
    if columns.priority is not None:
        updated["priority"] = columns.priority
        check_numbers(updated)
    if columns.should_notify(updated["state"], txn.now):
        txn.queues_due.add(updated["queue"])


def has_time_from_line(txn: Transaction, row: Row) -> bool:
    """Return whether a job still has the ``ready_at`` that the line of a step's rate limit gave it."""
    notice = txn.table_row("signals", transitions.signal_key(names.job_scope(row["id"]), IN_LINE))
    return notice is not None and is_same_time(to_datetime(row["ready_at"] or 0), notice["payload"]["until"])


def _transition(txn: Transaction, row: Row, action: Transition) -> None:
    is_waiting = action.resumes_wait and row["await_name"] is not None
    has_deps = bool(row["wf_deps"]) and row["workflow_id"] is not None
    job = Subject(
        has_deps=has_deps or must_rejoin(row["unique_key"], get_serial_key(row["meta"])),
        is_waiting=is_waiting,
        signal_present=is_waiting and transitions.is_wait_over(txn, row),
    )
    transitions.change(txn, row, action.get_changes(job, txn.now))
    if isinstance(action, Cancel):
        transitions.delete_signal(txn, RETRYING_SCOPE, str(row["id"]))
    if isinstance(action, Unfreeze):
        _note_unfrozen(txn.edit(row), txn.now_ms)
    if isinstance(action, Retry):
        updated = txn.edit(row)
        updated["cancel_requested"] = False
        updated["max_attempts"] = max(updated["max_attempts"], min(updated["attempt"], 2**31 - 2) + 1)
        renames = resumption.get_renames(action)
        for key, step in txn.memory.list_steps(row["id"]) if renames else ():
            if step["name"] in renames:
                txn.put("steps", key, {**step, "name": f"{renames[step['name']]}{step['seq']}"})


def _note_unfrozen(row: Row, now_ms: int) -> None:
    """Store the time if the job is overdue, as ``note_unfrozen.sql`` does."""
    is_overdue = row["state"] == "ready" if row["ready_at"] is None else row["ready_at"] < now_ms
    if is_overdue and isinstance(row["meta"], dict):
        row["meta"] = {**row["meta"], UNFROZEN_AT_KEY: now_ms}


def _find_refusal(txn: Transaction, job_id: int, action: Retry) -> str | None:
    def get_state(key: str) -> str | None:
        pk = txn.indexes.find_retained_key(key)
        return txn.get_state(pk) if pk else None

    names, is_erased = txn.memory.get_step_keys(job_id), txn.get(job_id)["input"] == ERASED
    read_steps = partial(_read_steps, txn, job_id)
    return resumption.find_refusal(
        action, job_id, names, read_steps=read_steps, get_state=get_state, is_erased=is_erased
    )


def _take_key(txn: Transaction, row: Row) -> int | None:
    """Take the unique key of a job that is being retried, or return the ID of the job that holds it."""
    key = row["unique_key"]
    if key is None or not (row["unique_mode"] == "incomplete" or is_successor(key)):
        return None
    other_key = Succession.read(row["meta"]).key if is_successor(key) else successor_key(key)
    holder = txn.find_key_holder(key) or txn.find_key_holder(other_key)
    if holder is None:
        txn.open_keys[key] = row["id"]
    return holder


def _set_budget(txn: Transaction, action: Retry, result: Controlled) -> Controlled:
    """Set a job's new limits after its retry, and retry the descendants that its budget stopped."""
    row = txn.get(result.job_id)
    descendants = (
        txn.indexes.list_descendants(*list_links(txn, row["id"])) if shares_budget(row_to_job(row)) else []
    )
    failed = (
        txn.get(pk)
        for pk in descendants
        if txn.get_state(pk) == "failed" and not _find_refusal(txn, pk, Retry())
    )
    stopped = [child for child in failed if is_stopped_by_ancestor(to_run_status(child), child["errors"])]
    if not (result.done or stopped):
        return result
    is_first = row["budget_usd_micros"] is None and row["budget_tokens"] is None
    updated = txn.edit(row)
    may_share = isinstance(row["meta"], dict) and not row["kind"].startswith(CLEANUP)
    if is_first and may_share and not action.excludes_children:
        updated["meta"] = {**updated["meta"], SHARED_KEY: True, ADDED_KEY: True}
    if action.usd_micros is not None:
        updated["budget_usd_micros"] = action.usd_micros
    if action.tokens is not None:
        updated["budget_tokens"] = action.tokens
    check_numbers(updated)
    for child in stopped:
        _transition(txn, child, action)
    return Controlled(job_id=row["id"], state=updated["state"])
