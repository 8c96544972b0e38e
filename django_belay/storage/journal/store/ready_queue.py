"""A queue's claimable jobs in claim order (§6).

Heap entries are deleted lazily. An entry whose job has changed is skipped when it reaches the top.
"""

from __future__ import annotations

import heapq
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from django_belay.contract.admission import Partition, admit_under_global_limit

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
        # The first entry of each key's heap, so that a claim does not visit every key. Others are stale.
        self._heads: list[tuple[Entry, str]] = []
        self._scheduled: list[tuple[int, int]] = []
        self._partition: Partition | None = None

    def push(self, row: Row) -> None:
        heapq.heappush(self._scheduled, (make_entry(row)[1], row["id"]))

    def has_due(self, now_ms: int) -> bool:
        """Return whether any job can be claimed now."""
        self._collect_due(now_ms)
        return self._peek(now_ms) is not None

    def list_due(self, now_ms: int) -> list[Row]:
        """Return the jobs that can be claimed now, without reading those that are due later."""
        self._collect_due(now_ms)
        rows = map(self._find, {entry[3] for heap in self._due.values() for entry in heap})
        return [
            row
            for row in rows
            if row and row["queue"] == self._queue and is_claimable(row) and make_entry(row)[1] <= now_ms
        ]

    def take(
        self,
        count: int,
        now_ms: int,
        partition: Partition | None = None,
        *,
        per_key: int = sys.maxsize,
        running: Iterable[Row] = (),
        get_room: Callable[[str], int] = lambda key: sys.maxsize,
    ) -> list[Row]:
        """Remove and return up to ``count`` due jobs in claim order. The caller must claim them.

        Skip the jobs of partition keys that have ``per_key`` jobs, counting those that are ``running``.
        Take no more jobs of a key than ``get_room`` returns for it.
        """
        self._set_partition(partition)
        self._collect_due(now_ms)
        busy = Counter(map(self._key, running))
        room: dict[str, int] = {}
        taken: dict[int, Row] = {}  # The heaps may contain duplicates.
        full = set()
        while len(taken) < count and (row := self._peek(now_ms)) is not None:
            key = self._heads[0][1]
            if key not in room:
                room[key] = admit_under_global_limit(per_key, busy[key], demand=get_room(key))
            if not room[key]:
                full.add(heapq.heappop(self._heads))
                continue
            self._pop()
            room[key] -= row["id"] not in taken
            taken[row["id"]] = row
        for head in full:
            heapq.heappush(self._heads, head)
        return list(taken.values())

    def _peek(self, now_ms: int) -> Row | None:
        """Return the first due job, dropping stale entries and deferring jobs that aren't due."""
        while self._heads:
            entry, key = self._heads[0]
            if key not in self._due or self._due[key][0] != entry:
                heapq.heappop(self._heads)
                continue
            row = self._find(entry[3])
            if (
                row is not None
                and row["queue"] == self._queue
                and is_claimable(row)
                and make_entry(row) == entry
                and self._key(row) == key
            ):
                if entry[1] <= now_ms:
                    return row
                heapq.heappush(self._scheduled, (entry[1], entry[3]))
            self._pop()
        return None

    def _pop(self) -> None:
        """Remove the first entry, and put the next one of its key in its place."""
        key = self._heads[0][1]
        heap = self._due[key]
        heapq.heappop(heap)
        if heap:
            heapq.heapreplace(self._heads, (heap[0], key))
        else:
            heapq.heappop(self._heads)
            del self._due[key]

    def _add(self, entry: Entry, key: str) -> None:
        heap = self._due.setdefault(key, [])
        if not heap or entry < heap[0]:
            heapq.heappush(self._heads, (entry, key))
        heapq.heappush(heap, entry)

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
            self._add(entry, self._key(row))

    def _set_partition(self, partition: Partition | None) -> None:
        """Regroup the due jobs if the partition field has changed."""
        if partition == self._partition:
            return
        self._partition = partition
        entries = {entry for heap in self._due.values() for entry in heap}
        self._due, self._heads = {}, []
        for entry in sorted(entries):
            if (row := self._find(entry[3])) is not None:
                self._add(entry, self._key(row))

    def _key(self, row: Row) -> str:
        return "" if self._partition is None else self._partition.get_key(row[self._partition.column])
