"""Buffer changes until they are written to the inspection index, keeping each row's latest version."""

import time
from typing import Any, Final

from django_belay.storage.journal.store.row import JobChanges, Row, TableChanges

from .rows import TABLES, TableRow

#: The maximum number of buffered rows. Beyond this, only keys are kept and the rows are read again later.
MAX_VALUES: Final = 8192
#: This many bytes of records count as another row, so that large rows cannot fill the memory.
VALUE_BYTES: Final = 2048


#: A placeholder for a changed row that must be read from the store.
REREAD: Final[Any] = object()


class PendingChanges:
    """Changes that have not been written to the index yet. Hold the journal lock when adding changes."""

    def __init__(self) -> None:
        self._value_count = 0
        self.jobs: dict[int, Row | None] = {}
        self.tables: dict[str, dict[str, TableRow | None]] = {table: {} for table in TABLES}
        #: The monotonic time of the oldest change, or ``None`` if there are no changes.
        self.since: float | None = None

    def add_changes(self, rows: JobChanges, tables: TableChanges, size: int = 0) -> None:
        """Buffer the rows changed by a journal operation, whose records have ``size`` bytes."""
        if self.since is None:
            self.since = time.monotonic()
        self.jobs.update(rows)
        self._value_count += len(rows) + size // VALUE_BYTES
        for table, changed in tables.items():
            if table in TABLES:
                self.tables[table].update(changed)
                self._value_count += len(changed)
        if self._value_count > MAX_VALUES:
            self._drop_values()

    def _drop_values(self) -> None:
        """Replace the buffered rows with placeholders, to limit memory use when indexing falls behind."""
        self._value_count = 0
        self.jobs = {job_id: None if row is None else REREAD for job_id, row in self.jobs.items()}
        self.tables = {table: dict.fromkeys(rows, REREAD) for table, rows in self.tables.items()}

    @property
    def is_empty(self) -> bool:
        return not self.jobs and not any(self.tables.values())

    def merge(self, later: PendingChanges) -> None:
        """Merge in a newer set of changes, which take precedence."""
        self.jobs.update(later.jobs)
        for table, rows in later.tables.items():
            self.tables[table].update(rows)
        self._value_count += later._value_count
        if self.since is None:
            self.since = later.since
        if self._value_count > MAX_VALUES:
            self._drop_values()
