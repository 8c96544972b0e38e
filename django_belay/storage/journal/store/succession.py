"""Hand unique keys over to their successors. See :mod:`django_belay.records.succession`."""

from collections.abc import Iterator
from itertools import islice

from django_belay.contract.error_entry import is_dismissed
from django_belay.contract.job import NewJob
from django_belay.contract.names import job_scope
from django_belay.contract.state import TERMINAL
from django_belay.records import succession
from django_belay.records.cleanup import NEEDED, is_unfinished_cleanup, list_cleanup_keys
from django_belay.records.compensations import DECLARED
from django_belay.records.lines import get_serial_key, is_successor
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import CALLS_SCOPE, FOLLOWED, REPLACED_SCOPE
from django_belay.records.succession import Earlier, Succession

from . import transitions
from .control import cancel_tree
from .inboxes import list_links
from .indexes import RETRIABLE
from .retention import find_cleanups
from .row import Row, row_to_job
from .transaction import Transaction


def find_holder(txn: Transaction, key: str) -> Row | None:
    """Return the unfinished job that has a unique key, including uncommitted changes."""
    job_id = txn.find_key_holder(key)
    row = None if job_id is None else txn.find(job_id)
    return row if row and row["unique_key"] == key and row["state"] not in TERMINAL else None


def follows_abort(txn: Transaction, job: NewJob) -> bool:
    """Return whether the last job that has started with a call's key has ended, and may need a cleanup."""
    if not succession.may_succeed(job) or job.workflow_id is not None:
        return False
    rows = map(txn.get, txn.indexes.finished.list_former_holders(str(job.unique_key)))
    last = next((row for row in rows if row["started_at"] is not None), None)
    if last is None or last["state"] not in RETRIABLE:
        return False
    return not txn.memory.get_step_keys(last["id"]).keys().isdisjoint((DECLARED, NEEDED))


def advance_changed(txn: Transaction) -> None:
    """Advance the lines that a transaction has added a successor to, or whose predecessor it has changed."""
    if not (txn.successors or txn.indexes.successors):
        return
    awaited = txn.memory.sweep_index.predecessors
    lines = {awaited[job_id] for job_id in txn.rows if job_id in awaited}
    keys = (txn.rows[job_id]["unique_key"] for job_id in txn.reheld)
    for line in sorted({*lines, *txn.successors, *filter(is_successor, keys)}):
        _advance(txn, line)


def resettle(txn: Transaction) -> None:
    """Advance the lines that are not known to wait for an unfinished job, whose next change would advance them."""
    awaited = txn.memory.sweep_index.predecessors
    for job_id in [job_id for job_id in awaited if job_id not in txn.indexes.open]:
        del awaited[job_id]
    for line in sorted(txn.indexes.successors.keys() - awaited.values()):
        _advance(txn, line)


def find_predecessor(txn: Transaction, job_id: int) -> int | None:
    row = txn.indexes.held.get(job_id)
    found = _list_predecessors(txn, Succession.read(row["meta"])) if row else []
    first = min(found, key=lambda one: (one["state"] not in ("paused", *RETRIABLE), one["id"]), default=None)
    return first["id"] if first else None


def _advance(txn: Transaction, line: str) -> None:
    ids = dict.fromkeys([*sorted(txn.indexes.successors.get(line, ())), *txn.successors.get(line, ())])
    ids |= dict.fromkeys(job_id for job_id in txn.reheld if txn.rows[job_id]["unique_key"] == line)
    rows = [row for row in map(txn.get, ids) if row["state"] == "held" and row["unique_key"] == line]
    if not rows:
        return
    jobs = sorted(map(row_to_job, rows), key=lambda job: job.unique_mode is None)
    key = Succession.read(jobs[0].meta).key
    for name, job_id in succession.list_named_calls(jobs).items():
        transitions.write_signal(txn, CALLS_SCOPE, name, job_id)
    held = find_holder(txn, key)
    holder = row_to_job(held) if held else None
    earlier = list_earlier(txn, key) if succession.needs_earlier(jobs, holder) else []
    winner, ended, outdated_keys = succession.merge(jobs, holder, earlier, now=txn.now)
    for job, changes in ended:
        transitions.change(txn, txn.get(job.id), changes)
        _take_key(txn.rows[job.id], key)
    if winner is None:
        return
    for outdated_key in outdated_keys:
        _note_outdated(txn, outdated_key, winner.id)
    if winner not in jobs:
        txn.edit(txn.get(winner.id)).update({"meta": winner.meta, "unique_mode": "incomplete"})
    waits = Succession.read(winner.meta)
    # Each cancellation would otherwise propagate all the earlier ones of a large insert again.
    finished, txn.finished = txn.finished, []
    cancelled = [job.id for job, changes in ended if changes.state == "cancelled"]
    for job_id in waits.replaced:
        if any(_can_cancel(txn.get(pk)) for pk in _list_tree(txn, job_id) if pk in txn.indexes.open):
            results = cancel_tree(succession.cancel_for(winner.id), job_id, txn)
            cancelled += [result.job_id for result in results if result.done and result.state == "cancelled"]
    for job_id in cancelled:
        transitions.write_signal(txn, REPLACED_SCOPE, str(job_id), None)
    finished += txn.finished
    txn.finished = finished
    predecessors = _list_predecessors(txn, waits)
    txn.memory.sweep_index.predecessors.update({row["id"]: line for row in predecessors})
    if not predecessors:
        for job_id in filter(txn.get_state, waits.followed):
            transitions.write_signal(txn, job_scope(job_id), FOLLOWED, winner.id)
        _release(txn, txn.edit(txn.get(winner.id)), key)


def _note_outdated(txn: Transaction, key: str, newer_id: int) -> None:
    """Tell the failed and cancelled jobs among the last ones with a key which call has come after them."""
    for job_id in islice(txn.indexes.finished.list_former_holders(key), succession.MAX_EARLIER):
        is_noted = txn.table_row("signals", transitions.signal_key(job_scope(job_id), FOLLOWED))
        if txn.get_state(job_id) in RETRIABLE and not is_noted:
            transitions.write_signal(txn, job_scope(job_id), FOLLOWED, newer_id)


def _release(txn: Transaction, row: Row, key: str) -> None:
    _take_key(row, key)
    txn.open_keys[key] = row["id"]
    if get_serial_key(row["meta"]) is None:
        row["state"], row["ready_at"] = "ready", max(row["ready_at"] or 0, txn.now_ms)
        if row["ready_at"] == txn.now_ms:
            txn.queues_due.add(row["queue"])


def _take_key(row: Row, key: str) -> None:
    meta = succession.get_final_meta(row["meta"])
    row.update({"unique_key": key, "unique_mode": "incomplete", "meta": meta})


def _can_cancel(row: Row) -> bool:
    return row["state"] not in (*TERMINAL, "paused") and not row["cancel_requested"]


def list_earlier(txn: Transaction, key: str) -> list[Earlier]:
    """Return the failed and cancelled jobs among the last ones that have started with a key."""
    rows = map(txn.get, txn.indexes.finished.list_former_holders(key))
    started = islice((row for row in rows if row["started_at"] is not None), succession.MAX_EARLIER)
    jobs = (row_to_job(row) for row in started if row["state"] in RETRIABLE)
    return [Earlier(job.id, get_first_id(job), job.state, job.errors) for job in jobs]


def _list_tree(txn: Transaction, job_id: int) -> list[int]:
    links = list_links(txn, job_id) or [job_id]
    return [*links, *txn.indexes.list_descendants(*links)]


def _list_stopping(txn: Transaction, job_id: int) -> list[int]:
    """Return the members of a job's tree, except those that were left to run."""
    tree = _list_tree(txn, job_id) if txn.get_state(job_id) else ()
    return [
        pk
        for pk in tree
        if txn.get_state(pk) in RETRIABLE or (pk in txn.indexes.open and txn.get(pk)["cancel_requested"])
    ]


def _list_predecessors(txn: Transaction, waits: Succession) -> list[Row]:
    holder = find_holder(txn, waits.key)
    ids = [*(pk for root in waits.replaced for pk in _list_tree(txn, root)), *waits.earlier]
    ids += _list_stopping(txn, waits.earlier[-1]) if waits.earlier else ()
    members = (txn.get(pk) for pk in ids if txn.get_state(pk) not in (None, "succeeded"))
    return [*([holder] if holder else []), *(one for row in members for one in _iter_unsettled(txn, row))]


def _iter_unsettled(txn: Transaction, row: Row) -> Iterator[Row]:
    """Yield a job if it is unfinished or its cleanup is still to be enqueued, and its unsettled cleanup jobs."""
    if row["state"] not in TERMINAL:
        yield row
        return
    if any(is_due for _, is_due in find_cleanups(txn.memory, row["id"], row["state"], row)):
        yield row
    keys = list_cleanup_keys(row["id"], txn.memory.get_step_keys(row["id"]))
    for cleanup in map(txn.get, filter(None, map(txn.indexes.find_retained_key, keys))):
        is_owed = is_unfinished_cleanup(cleanup["kind"], cleanup["state"], cleanup["errors"])
        if cleanup["state"] not in TERMINAL or (is_owed and not is_dismissed(cleanup["errors"])):
            yield cleanup
