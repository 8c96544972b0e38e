"""Erase a job's data, and the copies of its error in its ancestors."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from django_belay.contract import names
from django_belay.contract.error_entry import MARKS
from django_belay.contract.job import Job
from django_belay.contract.state import is_terminal
from django_belay.records.cleanup import IDLE_REASONS
from django_belay.records.copied_errors import EXCEPTIONS, OUTCOMES, SIGNALS, Data, list_changes
from django_belay.records.copies import KEY_PREFIXES, read_source_id
from django_belay.records.erasure import ERASED, ERASED_TEXT, KEPT_META, erase_spawn_key, erase_step_name
from django_belay.records.kept_keys import get_erased_key
from django_belay.records.messages import CONTINUED
from django_belay.records.reserved import CLEANUP, ERASED_MARKER, SPAWN

from .inboxes import erase_messages
from .row import Row, pack, row_to_job, unpack
from .transaction import Transaction


def list_copies(txn: Transaction, job_ids: Sequence[int]) -> list[int]:
    """Return the IDs of the ``on_failure`` jobs and the cleanup jobs of these rows."""
    finished, wanted = txn.memory.finished, set(job_ids)
    found = [copy for pk in job_ids for prefix in KEY_PREFIXES for copy in finished.list_copies(prefix, pk)]
    return found + [pk for key, pk in txn.indexes.iter_open_keys() if read_source_id(key) in wanted]


def erase(txn: Transaction, link_ids: Sequence[int], holder_ids: Sequence[int] = ()) -> None:
    """Erase the links of a finished job."""
    links = [row_to_job(txn.get(pk)) for pk in link_ids]
    ancestors = _list_ancestors(txn, links[-1]) if any(link.errors for link in links) else []
    ancestors += [row_to_job(row) for row in map(txn.find, holder_ids) if row]
    for job_id, (place, key, value, _) in list_changes(links, ancestors, partial(_read_data, txn)):
        if place == "errors":
            txn.edit(txn.get(job_id))["errors"] = value
        elif place == "step":
            txn.put("steps", key, {**(txn.table_row("steps", key) or {}), "value": pack(value)})
        elif value is None:
            txn.drop("signals", key)
        else:
            txn.put("signals", key, {**(txn.table_row("signals", key) or {}), "payload": value})
    for pk in link_ids:
        _erase_link(txn, txn.get(pk))


def _list_ancestors(txn: Transaction, job: Job) -> list[Job]:
    found: dict[int, Job] = {}
    while job.parent_id and job.parent_id not in found and (row := txn.find(job.parent_id)):
        job = found[row["id"]] = row_to_job(row)
    return list(found.values())


def _read_data(txn: Transaction, job_id: int, clues: Sequence[str]) -> Iterator[Data]:
    state = txn.memory.state
    for key, _ in txn.memory.list_steps(job_id):
        step = txn.table_row("steps", key) or {}  # An earlier job of the transaction may have changed it.
        name = step["name"]
        value = unpack(step["value"]) if name.startswith((*EXCEPTIONS, *OUTCOMES)) else None
        if value and (name.startswith(EXCEPTIONS) or any(clue.encode() in value for clue in clues)):
            yield Data("step", key, value, name)
    for key in state.signals.list_keys(names.job_scope(job_id)):
        signal = txn.table_row("signals", key)
        if signal and signal["name"] in SIGNALS:
            yield Data("signal", key, signal["payload"], signal["name"])


def _erase_link(txn: Transaction, row: Row) -> None:
    """Erase a finished job's application data, keeping its structure, counters and timestamps."""
    erase_messages(txn, row)
    job_id, updated = row["id"], txn.edit(row)
    updated["input"] = dict(ERASED)
    meta = row["meta"] if isinstance(row["meta"], dict) else {}
    updated["meta"] = {**ERASED, **{key: meta[key] for key in KEPT_META if key in meta}}
    if unpack(row["result"]) not in (None, CONTINUED):
        updated["result"] = ERASED_TEXT
    errors = row["errors"] if isinstance(row["errors"], list) else []
    updated["errors"] = [_erase_error(entry, row["kind"]) for entry in errors]
    _erase_keys(txn, updated)
    for key, step in txn.memory.list_steps(job_id):
        value = None if step["value"] is None else ERASED_TEXT
        txn.put("steps", key, {**step, "name": erase_step_name(step["name"], step["seq"]), "value": value})
    state = txn.memory.state
    for key, event in state.events.find_rows(job_id):
        txn.put("events", key, {**event, "payload": dict(ERASED)})
    for key in state.signals.list_keys(names.job_scope(job_id)):
        txn.drop("signals", key)


def _erase_keys(txn: Transaction, row: Row) -> None:
    """Overwrite the keys of a row that is being edited, and the names of spawns in those of its finished children."""
    row["partition_key"] = row["await_scope"] = row["await_name"] = None
    parent = txn.find(row["parent_id"] or 0)
    children = filter(None, map(txn.find, txn.indexes.list_children(row["id"])))
    for child in (*children, *([] if parent and parent["input"] != ERASED else [row])):
        key, parent_id = child["unique_key"] or "", child["parent_id"]
        if parent_id and key.startswith(SPAWN) and is_terminal(child["state"]):
            txn.edit(child)["unique_key"] = erase_spawn_key(parent_id, child["id"])
    if erased_key := get_erased_key(row["unique_key"], row["unique_mode"]):
        row["unique_key"] = erased_key
        if row["unique_mode"] != "incomplete" and txn.indexes.find_retained_key(erased_key):
            row["unique_mode"] = None  # Jobs that were imported may share a key.


def _erase_error(entry: Any, kind: str) -> dict[str, Any]:
    entry = entry if isinstance(entry, dict) else {}
    erased = {"error": ERASED_MARKER, **{mark: True for mark in MARKS if entry.get(mark) is True}}
    if kind.startswith(CLEANUP) and entry.get("reason") in IDLE_REASONS:
        erased["reason"] = entry["reason"]
    attempt = entry.get("attempt")
    is_number = isinstance(attempt, int | float) and not isinstance(attempt, bool)
    return {**erased, "attempt": attempt} if is_number else erased
