"""Transactions, which buffer an operation's changes until they're written as one batch of records.

Changes become visible only when the batch is accepted. An operation that fails has no effect.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from django_belay.contract.state import TERMINAL, State
from django_belay.exceptions import JobNotFound
from django_belay.records.reserved import MERGED_SCOPE

from .row import Row, check_payloads
from .timestamps import ceil_ms, floor_ms

if TYPE_CHECKING:
    from .memory import Memory

#: The client name recorded for operations that aren't attributed to an RPC request.
OWNER: Final = "owner"


class Transaction:
    """One operation's view of the store, including its uncommitted changes.

    Args:
        name: The operation name to store in the journal record.
    """

    def __init__(self, memory: Memory, name: str, now: datetime) -> None:
        self.memory = memory
        self.indexes = memory.indexes
        self.name = name
        self.now = now
        self.now_ms = floor_ms(now)
        self.rows: dict[int, Row] = {}
        self.keys: dict[int, bytes] = {}
        self.tables: defaultdict[str, dict[str, dict[str, Any] | None]] = defaultdict(dict)
        #: Jobs that a claim removed from their ready queues. They're put back if the transaction fails.
        self.taken: list[Row] = []
        self.taken_values = 0
        #: The unfinished jobs that have taken a unique key in this transaction.
        self.open_keys: dict[str, int] = {}
        #: The new jobs that wait for a unique key, by line and in order.
        self.successors: dict[str, list[int]] = {}
        self.queues_due: set[str] = set()
        self.finished: list[int] = []
        self.reheld: list[int] = []
        #: Whether to store every new job as an extended job, which preserves all of its columns.
        self.force_extended = False
        #: Whether the transaction adds or starts jobs, and so must leave the reserve of disk space alone.
        self.is_new_work = name in ("claim", "transfer")
        #: The client ID and request number to store in the operation record.
        self.client = OWNER
        self.request = 0
        #: The key and row of the response to store, if the transaction writes an operation record.
        self.response: tuple[str, dict[str, Any]] | None = None

    def to_due_ms(self, value: datetime | None) -> int | None:
        """Convert a due time to milliseconds, rounding future times up but keeping past times due.

        Otherwise a job that is due now would wait for the next millisecond, and no worker would be notified.
        """
        if value is None:
            return None
        due = ceil_ms(value)
        return min(due, self.now_ms) if value <= self.now else due

    def find(self, job_id: int) -> Row | None:
        """Return a job's row with any uncommitted changes, or ``None`` if the job doesn't exist."""
        changed = self.rows.get(job_id)
        return self.memory.find(job_id) if changed is None else changed

    def get(self, job_id: int) -> Row:
        """Return a job's row, or raise ``JobNotFound``."""
        row = self.find(job_id)
        if row is None:
            raise JobNotFound(job_id)
        return row

    def resolve(self, job_id: int) -> int:
        """Return the existing job's ID for the ID of a duplicate from the outbox, and any other ID as it is."""
        merged = None if self.has(job_id) else self.table_row("signals", f"{MERGED_SCOPE}\0{job_id}")
        return job_id if merged is None else int(merged["payload"])

    def edit(self, row: Row) -> Row:
        """Return this transaction's writable copy of a row, creating it on first use."""
        changed = self.rows.get(row["id"])
        if changed is None:
            changed = self.rows[row["id"]] = row.copy()
        return changed

    def add(self, row: Row, key: bytes) -> None:
        """Insert a new job."""
        self.rows[row["id"]] = row
        self.keys[row["id"]] = key

    def has(self, job_id: int) -> bool:
        """Return whether the job exists."""
        return job_id in self.rows or self.memory.has(job_id)

    def get_state(self, job_id: int) -> State | None:
        """Return a job's state without decoding its row, or ``None`` if the job doesn't exist."""
        row = self.rows.get(job_id)
        return self.memory.get_state(job_id) if row is None else row["state"]

    def find_key_holder(self, key: str) -> int | None:
        """Return the ID of the unfinished job that has a unique key, including uncommitted changes."""
        job_id = self.indexes.open_keys.get(key)
        is_finished = job_id in self.rows and self.rows[job_id]["state"] in TERMINAL
        return self.open_keys.get(key) or (None if is_finished else job_id)

    def table_row(self, table: str, key: str) -> dict[str, Any] | None:
        """Return a row of an extension table, or ``None`` if it doesn't exist."""
        changed = self.tables.get(table)
        if changed is not None and key in changed:
            return changed[key]
        return self.memory.table(table).get(key)

    def put(self, table: str, key: str, row: dict[str, Any]) -> None:
        """Write a row of an extension table."""
        check_payloads(*row.values())
        self.tables[table][key] = row

    def drop(self, table: str, key: str) -> None:
        """Delete an existing row from an extension table."""
        self.tables[table][key] = None

    def discard(self, table: str, key: str) -> bool:
        """Delete a row from an extension table if it exists, and return whether it did."""
        if exists := self.table_row(table, key) is not None:
            self.drop(table, key)
        return exists

    def table(self, table: str) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield every ``(key, row)`` of an extension table in key order. Use this only for small tables."""
        changed = self.tables.get(table, {})
        stored = self.memory.table(table)
        for key in sorted({*stored, *changed}):
            row = changed[key] if key in changed else stored[key]
            if row is not None:
                yield key, row

    @property
    def is_empty(self) -> bool:
        """Whether the transaction has no changes."""
        return not self.rows and not any(self.tables.values())
