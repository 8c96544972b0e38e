"""The candidates for a sweep's tasks. A sweep blocks other requests, so it must not read every job."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

from django_belay.contract.names import CHILDREN_SIGNAL
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.contract.state import State
from django_belay.records.debounce import is_debounced, is_next, next_key
from django_belay.records.lines import HAS_TURN, get_serial_key
from django_belay.records.reserved import INBOX_SCOPE
from django_belay.storage.journal.state.store_state import StoreState

from .indexes import RETRIABLE, Indexes, list_awaited_signals
from .prune_cursor import PruneCursor
from .row import JobChanges, Row, TableChanges
from .transitions import signal_key

#: How many awaiting jobs one sweep checks for a missed wake-up.
WAITS_PER_SWEEP: Final = 200
#: How many consecutive rows that are still needed end a scan for expired ones.
KEPT_JOBS_PER_SCAN: Final = 5_000
KEPT_SIGNALS_PER_SCAN: Final = 500
_MESSAGES: Final = signal_key(INBOX_SCOPE, "")


class SweepIndex:
    """The jobs and messages that a sweep has to examine.

    The owner sees every change, so most tasks examine only what has changed since they last ran. At first, all
    unfinished jobs count as changed.

    Attributes:
        aborted: The finish time of each failed or cancelled job that may need a cleanup, by ID. A search removes
            the jobs that need none, and any change to a job or its steps adds it again.
        unresolved: The kind of each failed job that pruning has found to be unresolved, by ID. This saves
            decoding its row in every scan.
        starting: The address of each unread message that can still start a job, by table key.
        parents: The jobs that may wait for children although none is unfinished.
        workflows: The unfinished workflows in which a member has changed.
        debounced: The held debounced jobs that have changed, or whose current job has.
        stalled_lines: The serial keys in whose line no job has the turn.
        predecessors: The line of the successor that each job was last found to hold up, by ID.
    """

    def __init__(self, state: StoreState, indexes: Indexes) -> None:
        self._indexes = indexes
        self._unchecked_waits: list[int] = []
        self.job_cursors: defaultdict[State, PruneCursor] = defaultdict(
            lambda: PruneCursor(KEPT_JOBS_PER_SCAN)
        )
        self.signal_cursor = PruneCursor(KEPT_SIGNALS_PER_SCAN)
        self.parents: set[int] = set()
        self.workflows: set[str] = set()
        self.debounced: set[int] = set()
        self.stalled_lines: set[str] = set()
        self.predecessors: dict[int, str] = {}
        for row in indexes.open.values():
            self._index_job(row)
        self.aborted = {
            job.id: job.finished_at
            for name in RETRIABLE
            for group in indexes.finished.list_groups(name)
            for job in indexes.finished.oldest_first(group, until_ms=2**63 - 1)
        }
        self.unresolved: dict[int, str] = {}
        self.starting: dict[str, str] = {}
        for key in state.signals.list_keys(INBOX_SCOPE):
            self._index_signal(key, state.signals.get(key))

    def update(self, old_rows: JobChanges, rows: JobChanges, tables: TableChanges) -> None:
        """Update the candidates after a commit."""
        for row in (*old_rows.values(), *rows.values()):  # A job may have given up a key.
            if row is not None:
                self._index_job(row)
        for job_id, row in rows.items():
            self.unresolved.pop(job_id, None)
            if row is not None and row["state"] in RETRIABLE:
                self.aborted[job_id] = row["finished_at"] or 0
        for step in tables.get("steps", {}).values():
            if step is not None and step["job_id"] not in self._indexes.open and step["job_id"] not in rows:
                job = self._indexes.finished.find(step["job_id"])
                if job is not None and job.state in RETRIABLE:
                    self.aborted[job.id] = job.finished_at or 0
        for key, signal in tables.get("signals", {}).items():
            self._index_signal(key, signal)

    def forget(self, job_id: int) -> None:
        """Remove a job that has been pruned."""
        self.aborted.pop(job_id, None)
        self.unresolved.pop(job_id, None)

    def _index_job(self, row: Row) -> None:
        indexes = self._indexes
        self._index_parent(row["id"])
        if row["parent_id"] is not None:
            self._index_parent(row["parent_id"])
        if (workflow_id := row["workflow_id"]) is not None:
            (self.workflows.add if workflow_id in indexes.workflows else self.workflows.discard)(workflow_id)
        self.debounced.discard(row["id"])
        if is_debounced(key := row["unique_key"]):
            for job_id in (row["id"], indexes.open_keys.get(next_key(key), 0)):
                if job_id in indexes.held and is_next(indexes.held[job_id]["unique_key"]):
                    self.debounced.add(job_id)
        if serial_key := get_serial_key(row["meta"]):
            line = indexes.lines.get(serial_key)
            is_stalled = line and line[0][0] != HAS_TURN
            (self.stalled_lines.add if is_stalled else self.stalled_lines.discard)(serial_key)

    def _index_parent(self, job_id: int) -> None:
        row = self._indexes.open.get(job_id)
        may_wait = row and row["state"] == "awaiting" and row["await_name"] in (CHILDREN_SIGNAL, ANY_SIGNAL)
        is_candidate = may_wait and job_id not in self._indexes.open_children
        (self.parents.add if is_candidate else self.parents.discard)(job_id)

    def _index_signal(self, key: str, row: Mapping[str, Any] | None) -> None:
        match row:
            case {"payload": {"address": str(address), "start": dict()}} if key.startswith(_MESSAGES):
                self.starting[key] = address
            case _:
                self.starting.pop(key, None)

    def take_next_waits(self) -> list[Row]:
        """Return the next batch of awaiting jobs. They are listed again once all have been returned."""
        if not self._unchecked_waits:
            self._unchecked_waits = sorted(set[int]().union(*self._indexes.waiting.values()), reverse=True)
        job_ids = self._unchecked_waits[-WAITS_PER_SWEEP:]
        del self._unchecked_waits[-WAITS_PER_SWEEP:]
        rows = map(self._indexes.open.get, reversed(job_ids))
        return [row for row in rows if row and row["state"] == "awaiting" and list_awaited_signals(row)]
