"""A synchronously updated inspection index, so that tests can read their own writes immediately."""

from pathlib import Path

from django_belay.storage.journal.store.row import JobChanges, TableChanges
from django_belay.storage.journal.store.store import JournalStore

from .build import get_position, populate_index
from .file import IndexFile


class DirectIndex:
    """Builds the inspection index on creation, then updates it before each journal operation returns."""

    def __init__(self, store: JournalStore, path: Path) -> None:
        self._store = store
        self._file = IndexFile(path)
        with store.journal.lock, self._file.transaction():
            populate_index(self._file, store, between_chunks=lambda: None)
            self._file.write_watermark(get_position(self._store))
            self._unsubscribe = store.watch(self._on_change)
        store.index_lag = lambda: 0.0

    def close(self) -> None:
        """Stop updating the index and close its file."""
        self._unsubscribe()
        self._file.close()

    def _on_change(self, sequence: int, rows: JobChanges, tables: TableChanges) -> None:
        with self._file.transaction():
            self._file.write(rows, tables)
            self._file.write_watermark(get_position(self._store))
