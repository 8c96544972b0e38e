"""Job state changes and their effects on workflows, parents and signal waits (§7, §8.3, §8.4).

The rules come from the same contract functions as on PostgreSQL. Row and advisory locks aren't needed,
because the journal owner runs one transaction at a time.
"""

from collections import deque
from collections.abc import Sequence, Set
from dataclasses import replace
from datetime import datetime

from django_belay.contract import names, transition
from django_belay.contract.error_entry import append_error_entry, storable_entry
from django_belay.contract.job import JSON
from django_belay.contract.outcome import ANY_SIGNAL, Awaiting, Changes
from django_belay.contract.settlement import Member, Settlement, settle
from django_belay.contract.state import State, is_terminal
from django_belay.contract.validation import MAX_INT4
from django_belay.records import cancel_requests, wait_record
from django_belay.records.reserved import AWAIT, CANCEL_SIGNAL, SIGNAL_POKE, WAIT_LIST
from django_belay.records.tenancy import add_tenant_scopes, get_schema, to_public_scope

from .indexes import Workflow, list_awaited_signals
from .row import Row, pack, unpack
from .timestamps import floor_ms
from .transaction import Transaction


def change(txn: Transaction, row: Row, changes: Changes) -> None:
    """Apply a state change to a job. Call :func:`propagate` afterward to update its workflow and parent."""
    if cancel_requests.lacks_reason(changes, is_flagged=row["cancel_requested"]):
        signal = txn.table_row("signals", signal_key(names.job_scope(row["id"]), CANCEL_SIGNAL))
        changes = cancel_requests.add_reason(changes, signal and signal["payload"], row["attempt"])
    updated = txn.edit(row)
    updated["state"] = changes.state
    updated["lease_until"] = updated["leased_by"] = None
    updated["attempt"] = row["attempt"] + changes.attempt_delta
    if changes.adds_attempt:
        updated["max_attempts"] = min(row["max_attempts"] + 1, MAX_INT4)
    if not changes.keep_ready_at:
        updated["ready_at"] = txn.to_due_ms(changes.ready_at)
    if changes.state == "succeeded":
        updated["result"] = pack(changes.result)
    if changes.error is not None:
        errors = row["errors"] if isinstance(row["errors"], list) else [row["errors"]]
        updated["errors"] = append_error_entry(errors, storable_entry(changes.error))
    updated["finished_at"] = None if changes.finished_at is None else floor_ms(changes.finished_at)
    if not changes.keep_await:
        updated["await_scope"], updated["await_name"] = changes.await_scope, changes.await_name
    if changes.wait is not None:
        _store_wait(txn, row, changes.wait)
    if changes.state == "ready" and (updated["ready_at"] is None or updated["ready_at"] <= txn.now_ms):
        txn.queues_due.add(updated["queue"])
    if is_terminal(changes.state):
        txn.finished.append(row["id"])
    elif changes.state == "held":
        txn.reheld.append(row["id"])


def _store_wait(txn: Transaction, row: Row, wait: Awaiting) -> None:
    for scope, name, payload in wait_record.describe_wait(row["id"], row["workflow_id"], wait):
        stored = txn.table_row("signals", signal_key(scope, name))
        if stored is None or stored["payload"] != payload:
            write_signal(txn, scope, name, payload)


def propagate(txn: Transaction) -> None:
    """Settle the workflows of jobs that finished or are held again, then signal parents (§8.3, §8.4)."""
    _settle_changed(txn)
    parents = {txn.rows[job_id]["parent_id"] for job_id in txn.finished}
    for parent_id in sorted(parent for parent in parents if parent is not None):
        deliver(txn, names.job_scope(parent_id), names.CHILDREN_SIGNAL, {})


def signal_key(scope: str, name: str) -> str:
    """Return a signal's table key. NUL is a safe separator because PostgreSQL text can't contain it."""
    return f"{scope}\0{name}"


def write_signal(txn: Transaction, scope: str, name: str, payload: JSON) -> None:
    """Create or replace a signal. Its timestamp always increases, even if the clock moves backward."""
    before = txn.table_row("signals", signal_key(scope, name))
    at = txn.now_ms if before is None else max(txn.now_ms, before["inserted_at"] + 1)
    row = {"scope": scope, "name": name, "payload": payload, "inserted_at": at}
    txn.put("signals", signal_key(scope, name), row)


def delete_signal(txn: Transaction, scope: str, name: str) -> bool:
    """Delete a signal and return whether it existed."""
    return txn.discard("signals", signal_key(scope, name))


def deliver(txn: Transaction, scope: str, name: str, payload: JSON) -> list[int]:
    """Write a signal, wake the jobs that await it, and return their IDs (§8.1)."""
    write_signal(txn, scope, name, payload)
    return wake(txn, scope, name)


def wake(txn: Transaction, scope: str, name: str) -> list[int]:
    """Wake the jobs that await a signal, and return their IDs in ascending order."""
    txn.queues_due.add(SIGNAL_POKE)
    waiting: Set[int] = txn.indexes.waiting.get((scope, name), frozenset())
    parked_now = {job_id for job_id, row in txn.rows.items() if row["state"] == "awaiting"}
    listing = txn.indexes.waiting.get((scope, ANY_SIGNAL), ())
    subscribers = _take_subscribers(txn, scope, name)
    woken = []
    for job_id in sorted({*waiting, *parked_now, *listing, *subscribers}):
        row = txn.find(job_id)
        if row is None or row["state"] != "awaiting":
            continue
        if row["await_name"] == ANY_SIGNAL:
            listed = (entry[0] for entry in _get_wait_list(txn, job_id).get(name, ()))
            is_awaited = scope in add_tenant_scopes(listed, get_schema(row["meta"]))
        else:
            is_awaited = (scope, name) in list_awaited_signals(row)
        if is_awaited:
            change(txn, row, transition.wake(txn.now))
            woken.append(job_id)
    return woken


def _take_subscribers(txn: Transaction, scope: str, name: str) -> list[int]:
    """Return the jobs that subscribe to a signal, and delete the subscriptions of those that aren't frozen."""
    job_ids, public = [], to_public_scope(scope)
    if (ANY_SIGNAL, ANY_SIGNAL) in txn.indexes.waiting:
        for key in txn.memory.state.signals.list_keys(wait_record.subscription_scope(public, name)):
            job_id = names.parse_job_scope("job:" + key.partition("\0")[2])
            if job_id is not None and txn.get_state(job_id) != "paused":
                if scope == public:  # Otherwise the job may be another tenant's.
                    txn.drop("signals", key)
                job_ids.append(job_id)
    return job_ids


def _get_wait_list(txn: Transaction, job_id: int) -> JSON:
    row = txn.table_row("signals", signal_key(names.job_scope(job_id), WAIT_LIST))
    return {} if row is None else row["payload"]


def has_signal(txn: Transaction, park: Awaiting) -> bool:
    """Return whether a stored signal already satisfies this wait (§7)."""
    for scope, name, newer_than in park.list_signals():
        row = txn.table_row("signals", signal_key(scope, name))
        if row is not None and (newer_than is None or row["inserted_at"] > floor_ms(newer_than)):
            return True
    return False


def is_wait_over(txn: Transaction, row: Row) -> bool:
    """Return whether a job whose await columns are set should be woken (§8.4)."""
    wait = get_wait(txn, row)
    return wait is None or has_signal(txn, wait)


def awaits_children(txn: Transaction, row: Row) -> bool:
    """Return whether a job's wait includes its child jobs."""
    awaited = _get_wait_list(txn, row["id"]) if row["await_name"] == ANY_SIGNAL else [row["await_name"]]
    return names.CHILDREN_SIGNAL in awaited


def get_wait(txn: Transaction, row: Row) -> Awaiting | None:
    """Reconstruct a job's signal wait, or return ``None`` if its list of signals is missing."""
    name, schema = str(row["await_name"]), get_schema(row["meta"])
    if name == ANY_SIGNAL:
        return wait_record.decode_wait_list(_get_wait_list(txn, row["id"]), schema)
    newer_than = get_newer_than(txn, row["id"], name)
    return wait_record.recorded_wait(
        row["id"],
        row["workflow_id"],
        scope=row["await_scope"],
        name=name,
        newer_than=newer_than,
        schema=schema,
    )


def get_newer_than(txn: Transaction, job_id: int, name: str) -> datetime | None:
    """Return the timestamp that a signal must be newer than to satisfy the job's current wait."""
    keys = txn.memory.get_step_keys(job_id)
    rows = ((step, txn.table_row("steps", key)) for step, key in keys.items() if step.startswith(AWAIT))
    values = ((step, unpack(row["value"])) for step, row in rows if row is not None)
    return wait_record.latest_newer_than(name, values)


def _settle_changed(txn: Transaction) -> None:
    reheld = {txn.rows[job_id]["workflow_id"] for job_id in txn.reheld}
    for workflow_id in sorted(value for value in reheld if value is not None):
        settle_workflow(txn, workflow_id)
    finished = deque(txn.finished)
    while finished:
        row = txn.rows[finished.popleft()]
        if row["workflow_id"] is None or row["wf_name"] is None or row["workflow_id"] in reheld:
            continue
        settlement = _settle_dependents(txn, row["workflow_id"], row["wf_name"])
        finished.extend(_apply(txn, settlement))


def settle_workflow(txn: Transaction, workflow_id: str) -> int:
    """Release or doom every eligible held job in a workflow, and return how many jobs changed."""
    settlement = _get_settlement(txn, workflow_id)
    _apply(txn, settlement)
    return len(settlement.releases) + len(settlement.dooms)


def _get_settlement(txn: Transaction, workflow_id: str) -> Settlement:
    workflow = txn.indexes.load_workflow(workflow_id)
    changed = (job_id for job_id, row in txn.rows.items() if row["workflow_id"] == workflow_id)
    return settle([_member(txn, workflow, job_id) for job_id in {*workflow.states, *changed}])


def find_unsettled(txn: Transaction) -> list[str]:
    """Return the changed workflows that need to be settled, and forget the others."""
    candidates, unsettled = txn.memory.sweep_index.workflows, list[str]()
    for workflow_id in sorted(candidates):
        has_held = not txn.indexes.held.keys().isdisjoint(txn.indexes.workflows[workflow_id].open)
        if has_held and _get_settlement(txn, workflow_id) != Settlement():
            unsettled.append(workflow_id)
        else:
            candidates.remove(workflow_id)
    return unsettled


def resettle(txn: Transaction, workflow_id: str) -> int:
    """Settle a whole workflow and propagate the effects. Return how many of its jobs changed (§11)."""
    changed = settle_workflow(txn, workflow_id)
    propagate(txn)
    return changed


def _member(txn: Transaction, workflow: Workflow, job_id: int) -> Member:
    row = txn.rows.get(job_id) or txn.indexes.open.get(job_id)
    if row is None:
        return Member(job_id=job_id, name=workflow.names[job_id], state=workflow.states[job_id])
    is_held = row["state"] == "held"
    return Member(
        job_id=job_id,
        name=row["wf_name"],
        state=row["state"],
        deps=tuple(row["wf_deps"]) if is_held else (),
        ignore=tuple(row["wf_ignore"]) if is_held else (),
    )


def _settle_dependents(txn: Transaction, workflow_id: str, finished_name: str) -> Settlement:
    """Return which direct dependents of a finished workflow member to release or doom.

    Only those jobs and their dependencies are read, so a large batch settles in linear time. The caller
    repeats this for each doomed job.
    """
    workflow = txn.indexes.workflows.get(workflow_id)
    if workflow is None:
        return Settlement()
    waiting = (
        txn.rows.get(job_id) or txn.indexes.open[job_id]
        for job_id in workflow.dependents.get(finished_name, ())
    )
    held = [
        row for row in waiting if row["state"] == "held" and _may_settle(txn, workflow, row, finished_name)
    ]
    members = {row["id"]: _member(txn, workflow, row["id"]) for row in held}
    for row in held:
        for dep in row["wf_deps"]:
            newest = workflow.newest.get(dep)
            if newest is not None and newest not in members:
                members[newest] = replace(_member(txn, workflow, newest), deps=())
    settlement = settle(members.values())
    return Settlement(
        releases=tuple(row["id"] for row in held if row["id"] in settlement.releases),
        dooms=tuple(row["id"] for row in held if row["id"] in settlement.dooms),
    )


def _may_settle(txn: Transaction, workflow: Workflow, held: Row, finished_name: str) -> bool:
    """Return whether a finished dependency could make a held job ready or cancel it.

    Stop at the first unfinished dependency, because the job cannot become ready yet.
    """
    state = _get_state(txn, workflow, finished_name)
    if state in ("failed", "cancelled") and state not in held["wf_ignore"]:
        return True
    # Resume at the dependency that blocked the job last time, and go round once, because a retry reopens one.
    deps, start = held["wf_deps"], workflow.open_deps.pop(held["id"], -1)
    for offset in range(len(deps)):
        position = (start - offset) % len(deps)
        if _is_open(txn, workflow, deps[position]):
            workflow.open_deps[held["id"]] = position
            return False
    return True


def _is_open(txn: Transaction, workflow: Workflow, name: str) -> bool:
    state = _get_state(txn, workflow, name)
    return state is not None and not is_terminal(state)


def _get_state(txn: Transaction, workflow: Workflow, name: str) -> State | None:
    """Return the state of the newest member with this name, if there is one."""
    newest = workflow.newest.get(name, 0)
    return txn.rows[newest]["state"] if newest in txn.rows else workflow.states.get(newest)


def _apply(txn: Transaction, settlement: Settlement) -> Sequence[int]:
    for job_id in settlement.releases:
        change(txn, txn.get(job_id), transition.release())
    for job_id in settlement.dooms:
        change(txn, txn.get(job_id), transition.doom(now=txn.now))
    return settlement.dooms
