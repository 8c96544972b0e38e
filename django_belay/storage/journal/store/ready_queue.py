"""A queue's claimable jobs in claim order (§6).

Heap entries are deleted lazily. An entry whose job has changed is skipped when it reaches the top.
"""

from __future__ import annotations

import heapq
import json
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from django_belay.contract.admission import Partition, pick_partitioned

from .row import Row

# priority, ready_at with nulls first, order, id
Entry: TypeAlias = tuple[int, int, int, int]
_NULL: Final = -(2**63)


def is_claimable(row: Row) -> bool:
    """Return whether a job can be claimed once it's due: it's ready, or awaiting with a deadline (§4)."""
    return row["state"] == "ready" or (row["state"] == "awaiting" and row["ready_at"] is not None)


def make_entry(row: Row) -> Entry:
    """Return the heap entry that determines a job's position in the claim order."""
    ready_at = row["ready_at"]
    return (row["priority"], _NULL if ready_at is None else ready_at, row["order"] or 0, row["id"])


class ReadyQueue:
    """The jobs in one queue that can be claimed now or later.

    Args:
        find: Returns the row of an unfinished job, given its ID.
    """

    def __init__(self, queue: str, find: Callable[[int], Row | None]) -> None:
        self._queue = queue
        self._find = find
        self._due: dict[str, list[Entry]] = {}
        self._scheduled: list[tuple[int, int]] = []
        self._partition: Partition | None = None

    def push(self, row: Row) -> None:
        heapq.heappush(self._scheduled, (make_entry(row)[1], row["id"]))

    def has_due(self, now_ms: int) -> bool:
        """Return whether any job can be claimed now."""
        self._collect_due(now_ms)
        return any(self._peek(heap, now_ms) is not None for heap in list(self._due.values()))

    def take(self, count: int, now_ms: int) -> list[Row]:
        """Remove and return up to ``count`` due jobs in claim order. The caller must claim them."""
        self._set_partition(None)
        self._collect_due(now_ms)
        heap = self._due.get("")
        taken: dict[int, Row] = {}  # The heap may contain duplicates.
        while heap and len(taken) < count:
            row = self._peek(heap, now_ms)
            if row is None:
                break
            heapq.heappop(heap)
            taken[row["id"]] = row
        return list(taken.values())

    def take_partitioned(
        self, partition: Partition, count: int, now_ms: int, *, per_key: int, running: dict[str, int]
    ) -> list[Row]:
        """Remove and return up to ``count`` due jobs, so that at most ``per_key`` run per partition key."""
        self._set_partition(partition)
        self._collect_due(now_ms)
        rows: dict[int, Row] = {}
        candidates: list[tuple[Entry, str]] = []
        for key, heap in self._due.items():
            capacity = min(per_key - running.get(key, 0), count)
            while capacity > 0:
                row = self._peek(heap, now_ms)
                if row is None:
                    break
                entry = heapq.heappop(heap)
                if row["id"] not in rows:  # The heap may contain duplicates.
                    rows[row["id"]] = row
                    candidates.append((entry, key))
                    capacity -= 1
        candidates.sort()
        ranked = [(entry[3], key) for entry, key in candidates]
        picked = set(pick_partitioned(ranked, per_key_limit=per_key, running=running, take=count))
        for entry, key in candidates:
            if entry[3] not in picked:
                heapq.heappush(self._due[key], entry)
        return [rows[entry[3]] for entry, _ in candidates if entry[3] in picked]

    def _peek(self, heap: list[Entry], now_ms: int) -> Row | None:
        """Return the first due job in a heap, dropping stale entries and deferring jobs that aren't due."""
        while heap:
            entry = heap[0]
            row = self._find(entry[3])
            if (
                row is not None
                and row["queue"] == self._queue
                and is_claimable(row)
                and make_entry(row) == entry
            ):
                if entry[1] <= now_ms:
                    return row
                heapq.heappush(self._scheduled, (entry[1], entry[3]))
            heapq.heappop(heap)
        return None

    def _collect_due(self, now_ms: int) -> None:
        """Move the jobs that have become due to the heap for their partition key."""
        scheduled = self._scheduled
        while scheduled and scheduled[0][0] <= now_ms:
            _, job_id = heapq.heappop(scheduled)
            row = self._find(job_id)
            if row is None or row["queue"] != self._queue or not is_claimable(row):
                continue
            entry = make_entry(row)
            if entry[1] > now_ms:
                continue  # The job was rescheduled and has a newer entry.
            heapq.heappush(self._due.setdefault(self._key(row), []), entry)

    def _set_partition(self, partition: Partition | None) -> None:
        """Regroup the due jobs if the partition field has changed."""
        if partition == self._partition:
            return
        self._partition = partition
        entries = {entry for heap in self._due.values() for entry in heap}
        self._due = {}
        for entry in entries:
            row = self._find(entry[3])
            if row is not None:
                self._due.setdefault(self._key(row), []).append(entry)
        for heap in self._due.values():
            heapq.heapify(heap)

    def _key(self, row: Row) -> str:
        return "" if self._partition is None else partition_key(row, self._partition)


def partition_key(row: Row, partition: Partition) -> str:
    """Return a job's partition key as text, formatted like the result of PostgreSQL's ``->>`` operator."""
    document = row["input"] if partition.column == "input" else row["meta"]
    value = document.get(partition.key) if isinstance(document, dict) else None
    return _text(value)


def count_by_key(rows: Iterable[Row], partition: Partition) -> dict[str, int]:
    """Return the number of jobs for each partition key."""
    counts: dict[str, int] = {}
    for row in rows:
        key = partition_key(row, partition)
        counts[key] = counts.get(key, 0) + 1
    return counts


def _text(value: object) -> str:
    if value is None:
        return ""
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value) if isinstance(value, int) else _json(value)


def _json(value: object) -> str:
    return json.dumps(value, separators=(", ", ": "), ensure_ascii=False)
