"""A queue's claimable jobs in claim order (§6).

Heap entries are deleted lazily. An entry whose job has changed is skipped when it reaches the top.
"""

import heapq
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeAlias

from django_belay.contract.admission import Partition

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


def _walk[Item: (Entry, tuple[Entry, str])](heap: list[Item]) -> Iterator[Item]:
    """Yield the items of a heap in order, without changing it."""
    candidates = [(heap[0], 0)] if heap else []
    while candidates:
        item, index = heapq.heappop(candidates)
        yield item
        for child in range(2 * index + 1, min(2 * index + 3, len(heap))):
            heapq.heappush(candidates, (heap[child], child))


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
        # For each priority, the keys with due jobs in the order of their turns. The first fair claim builds it.
        self._rotations: defaultdict[int, OrderedDict[str, None]] | None = None

    def push(self, row: Row) -> None:
        heapq.heappush(self._scheduled, (make_entry(row)[1], row["id"]))

    def has_due(self, now_ms: int) -> bool:
        """Return whether any job can be claimed now."""
        return self.find_first_priority(now_ms) is not None

    def find_first_priority(self, now_ms: int) -> int | None:
        """Return the priority of the first job that can be claimed now."""
        self._collect_due(now_ms)
        row = self._peek(now_ms)
        return None if row is None else row["priority"]

    def list_due(self, now_ms: int) -> list[Row]:
        """Return the jobs that can be claimed now, without reading those that are due later."""
        self._collect_due(now_ms)
        rows = map(self._find, {entry[3] for heap in self._due.values() for entry in heap})
        return [
            row
            for row in rows
            if row and row["queue"] == self._queue and is_claimable(row) and make_entry(row)[1] <= now_ms
        ]

    def find_first(self, priority: int, after_ms: int, now_ms: int, *, limit: int) -> int | None:
        """Return the earliest time after ``after_ms`` at which a job of a priority became due.

        If more than ``limit`` entries precede that job, return a lower bound.
        """
        self._collect_due(now_ms)
        for count, entry in enumerate(self._walk_entries()):
            if count >= limit:
                return after_ms + 1
            if entry[:2] > (priority, now_ms):
                break
            if entry[:2] > (priority, after_ms) and self._find_current(entry):
                return entry[1]
        return None

    def walk_due(self, now_ms: int, *, limit: int) -> Iterator[Row]:
        """Yield the due jobs among the first ``limit`` entries in claim order, without removing them."""
        self._collect_due(now_ms)
        entries = (entry for entry in islice(self._walk_entries(), limit) if entry[1] <= now_ms)
        return filter(None, map(self._find_current, entries))

    def _walk_entries(self) -> Iterator[Entry]:
        """Yield the entries of all keys in order, including stale ones. A key is read once its head is reached."""
        heads, walks = _walk(self._heads), dict[str, Iterator[Entry]]()
        head, pending = next(heads, None), list[tuple[Entry, str]]()
        while head or pending:
            if head and not (pending and pending[0] < head):
                key, head = head[1], next(heads, None)
                if key in walks:
                    continue
                walks[key] = _walk(self._due.get(key, []))
            else:
                entry, key = heapq.heappop(pending)
                yield entry
            if following := next(walks[key], None):
                heapq.heappush(pending, (following, key))

    def _find_current(self, entry: Entry) -> Row | None:
        """Return an entry's job, unless the entry is stale."""
        row = self._find(entry[3])
        is_current = row and row["queue"] == self._queue and is_claimable(row) and make_entry(row) == entry
        return row if is_current else None

    def take(
        self,
        count: int,
        now_ms: int,
        partition: Partition | None = None,
        *,
        fair: bool = False,
        running: Iterable[Row] = (),
        get_room: Callable[[str, int], int] = lambda key, running: sys.maxsize,
    ) -> list[Row]:
        """Remove and return up to ``count`` due jobs in claim order. The caller must claim them.

        Take no more jobs of a partition key than ``get_room`` returns for it and the number of its ``running`` jobs.
        With ``fair``, the keys take turns.
        """
        self._set_partition(partition)
        self._collect_due(now_ms)
        busy = Counter(map(self._key, running))

        def admit(key: str) -> int:
            return get_room(key, busy[key])

        if fair:
            return self._take_in_rotation(count, now_ms, busy, admit)
        room: dict[str, int] = {}
        taken: dict[int, Row] = {}  # The heaps may contain duplicates.
        full = set()
        while len(taken) < count and (row := self._peek(now_ms)) is not None:
            key = self._heads[0][1]
            if key not in room:
                room[key] = admit(key)
            if not room[key]:
                full.add(heapq.heappop(self._heads))
                continue
            self._pop()
            room[key] -= row["id"] not in taken
            taken[row["id"]] = row
        for head in full:
            heapq.heappush(self._heads, head)
        return list(taken.values())

    def _take_in_rotation(
        self, count: int, now_ms: int, busy: Counter[str], admit: Callable[[str], int]
    ) -> list[Row]:
        """Give each slot to the key with the fewest running jobs, and send that key to the end of the line."""
        if self._rotations is None:
            self._rotations = defaultdict(OrderedDict)
            for entry, key in sorted((entry, key) for key, heap in self._due.items() for entry in heap):
                self._rotations[entry[0]].setdefault(key)
        room: dict[str, int] = {}
        taken: dict[int, Row] = {}

        def has_room(key: str) -> bool:
            if key not in room:
                room[key] = admit(key)
            return room[key] > 0

        for _priority, line in sorted(self._rotations.items()):
            waiting: list[tuple[int, int, str]] = []
            while len(taken) < count:
                if not waiting:  # This many keys include an idle one for each slot, if the line has them.
                    keys = islice(filter(has_room, line), count + len(busy))
                    waiting = sorted((busy[key], place, key) for place, key in enumerate(keys))
                if not waiting:
                    break
                _, place, key = heapq.heappop(waiting)
                row = self._check_first(key, now_ms)
                if row is not None and row["id"] not in taken:
                    taken[row["id"]] = row
                    busy[key] += 1
                    room[key] -= 1
                    line.move_to_end(key)
                self._pop_key(key)
                if key in line and room[key]:
                    heapq.heappush(waiting, (busy[key], place, key))
                elif row is None:  # The key had only stale entries, so another takes its place.
                    waiting = []
        if len(self._heads) > 2 * len(self._due):  # Only _peek() drops stale heads.
            self._heads = sorted((heap[0], key) for key, heap in self._due.items())
        return list(taken.values())

    def _peek(self, now_ms: int) -> Row | None:
        """Return the first due job, dropping stale entries and deferring jobs that aren't due."""
        while self._heads:
            entry, key = self._heads[0]
            if key not in self._due or self._due[key][0] != entry:
                heapq.heappop(self._heads)
                continue
            row = self._check_first(key, now_ms)
            if row is not None:
                return row
            self._pop()
        return None

    def _check_first(self, key: str, now_ms: int) -> Row | None:
        """Return the job of a key's first entry if it is due. Otherwise, the caller must remove the entry."""
        entry = self._due[key][0]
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
        return None

    def _pop(self) -> None:
        """Remove the first entry, and put the next one of its key in its place."""
        self._pop_key(heapq.heappop(self._heads)[1])

    def _pop_key(self, key: str) -> None:
        heap = self._due[key]
        priority = heapq.heappop(heap)[0]
        if heap:
            heapq.heappush(self._heads, (heap[0], key))
        else:
            del self._due[key]
        if self._rotations is not None and (not heap or heap[0][0] != priority):
            del self._rotations[priority][key]
            if not self._rotations[priority]:
                del self._rotations[priority]

    def _add(self, entry: Entry, key: str) -> None:
        heap = self._due.setdefault(key, [])
        if not heap or entry < heap[0]:
            heapq.heappush(self._heads, (entry, key))
        heapq.heappush(heap, entry)
        if self._rotations is not None:
            self._rotations[entry[0]].setdefault(key)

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
        self._due, self._heads, self._rotations = {}, [], None
        for entry in sorted(entries):
            if (row := self._find(entry[3])) is not None:
                self._add(entry, self._key(row))

    def _key(self, row: Row) -> str:
        return "" if self._partition is None else self._partition.get_key(row[self._partition.column])
