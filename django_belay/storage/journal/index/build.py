"""Rebuild the inspection index while the journal continues to accept writes."""

from array import array
from collections.abc import Callable
from itertools import batched
from typing import Final

from django_belay.storage.journal.store.store import JournalStore

from .file import IndexFile, Watermark
from .rows import TABLES, TableRow
from .statements import FORMAT

#: The number of jobs read per acquisition of the journal lock. It is small because rows may come from disk.
CHUNK: Final = 64
#: The same for other tables. It is smaller, because a step's value can take megabytes.
TABLE_CHUNK: Final = 8


def get_position(store: JournalStore) -> Watermark:
    journal, cursor = store.journal, max(store.read_cursors().values(), default=0)
    return Watermark(FORMAT, journal.store_id.hex(), *store.durable_sequence(), cursor, journal.last_checksum)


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
    for chunk_ids in batched(reversed(array("Q", newest_first)), CHUNK, strict=False):
        with store.journal.lock:
            jobs = {job_id: memory.find(job_id) for job_id in chunk_ids}
        file.write({job_id: row for job_id, row in jobs.items() if row is not None}, {})
        between_chunks()
    for table in TABLES:
        for chunk in batched(memory.state.keys_at({}, table), TABLE_CHUNK, strict=False):
            with store.journal.lock:
                rows = {key: row for key in chunk if (row := find_table_row(store, table, key)) is not None}
            file.write({}, {table: rows})
            between_chunks()
    file.create_indexes(between_chunks)


def find_table_row(store: JournalStore, table: str, key: str) -> TableRow | None:
    """Return a row if it belongs in the index. The steps, events and own signals of pruned jobs do not."""
    if table == "signals" and store.memory.is_pruned_signal(key):
        return None
    row = store.memory.table(table).get(key)
    is_pruned = row is not None and table in ("steps", "events") and not store.memory.has(row["job_id"])
    return None if is_pruned else row
