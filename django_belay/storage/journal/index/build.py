"""Rebuild the inspection index while the journal continues to accept writes."""

from __future__ import annotations

from array import array
from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from django_belay.storage.journal.store.store import JournalStore

from .file import IndexFile, Watermark
from .rows import TABLES
from .statements import FORMAT

#: The number of jobs read per acquisition of the journal lock. It is small because rows may come from disk.
CHUNK: Final = 64
#: The same for other tables. It is smaller, because a step's value can take megabytes.
TABLE_CHUNK: Final = 8


def get_position(store: JournalStore) -> Watermark:
    cursor = max(store.read_cursors().values(), default=0)
    return Watermark(FORMAT, store.journal.store_id.hex(), *store.durable_sequence(), cursor)


def populate_index(file: IndexFile, store: JournalStore, *, between_chunks: Callable[[], None]) -> None:
    """Replace the index's contents with the journal's rows, within the caller's transaction.

    Rows that change during the copy may be stale, so the caller must track changes from before the call and
    write them afterward. ``between_chunks`` is called after each chunk and may raise to abort the copy.
    """
    file.recreate_tables()
    memory = store.memory
    with store.journal.lock:
        newest_first = memory.list_ids()
    # Insert in ascending ID order to fill SQLite's pages.
    job_ids = reversed(array("Q", newest_first))
    while chunk_ids := list(islice(job_ids, CHUNK)):
        with store.journal.lock:
            jobs = {job_id: memory.find(job_id) for job_id in chunk_ids}
        file.write({job_id: row for job_id, row in jobs.items() if row is not None}, {})
        between_chunks()
    for table in TABLES:
        keys = memory.state.keys_at({}, table)
        while chunk := list(islice(keys, TABLE_CHUNK)):
            with store.journal.lock:
                stored_rows = memory.table(table)
                rows: dict[str, Any] = {
                    key: row for key in chunk if _should_index(store, table, row := stored_rows.get(key))
                }
            file.write({}, {table: rows})
            between_chunks()
    file.create_indexes()


def _should_index(store: JournalStore, table: str, row: dict[str, Any] | None) -> bool:
    """Return whether a row belongs in the index. The steps and events of pruned jobs do not."""
    if row is None:
        return False
    return table not in ("steps", "events") or store.memory.has(row["job_id"])
