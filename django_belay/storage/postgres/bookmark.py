"""Remember where a queue's claimable jobs begin, so that claims do not read the same rows again and again.

Two things can fill the start of a queue: the index entries of claimed jobs, which PostgreSQL cannot remove while
an older transaction is open, and the backlog of partition keys that are at their limit. A claim that starts after
them misses jobs that become ready in that part, such as late commits. A bookmark is therefore used only if the
last scan from the start was expensive, and only for a time in proportion to its cost. On an overloaded
server that time could pass during the scan itself, so the bookmark then lasts for a number of claims.

A lookup by partition key meets the same dead entries, and each costs it a page of the table, because a key's jobs are
scattered. It therefore starts at a *floor*: a position before which the scan found no job.
"""

import math
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any, Final, NamedTuple, TypeAlias

from django_belay.storage.postgres.rows import EARLIEST
from django_belay.storage.postgres.session import StoreMixin

#: A job's ``ready_at`` and ID, which order the jobs of one priority.
Position: TypeAlias = tuple[datetime, int]
#: A job of each priority. Other SDKs may leave ``ready_at`` empty.
Positions: TypeAlias = Mapping[int, tuple[datetime | None, int]]

#: While a scan from the start reads fewer index entries than this, every claim makes one.
MIN_ENTRIES = 5_000
#: Lookups by key use a floor if the last scan from the start passed this many index entries.
MIN_DEAD_ENTRIES = 500
#: The time until the next scan from the start, for each entry that the last one read.
TIME_PER_ENTRY: Final = timedelta(microseconds=4)
#: A slow scan from the start serves this many claims, unless they take SLOW_SCAN_FACTOR times as long as it did.
CLAIMS_PER_SLOW_SCAN = 50
SLOW_SCAN_FACTOR = 10
#: Claims read this much of the recent past again, because a job's ``ready_at`` precedes its commit.
COMMIT_MARGIN: Final = timedelta(seconds=1)
#: A bookmark with more priorities and keys than this would cost more than it saves.
MAX_SIZE = 200


class Floor(NamedTuple):
    """A position in the claim order of a whole queue."""

    priority: int
    ready_at: datetime
    id: int

    @classmethod
    def below(cls, priority: int, ready_at: datetime | None, job_id: int, *, now: datetime) -> Floor:
        """Return a floor that includes this job, and those that are being committed now."""
        return cls(priority, *min((ready_at or EARLIEST, job_id), (now - COMMIT_MARGIN, 0)))


def floor_params(floor: Floor | None) -> dict[str, Any]:
    """Return the parameters of ``_above_floor.sql``. No floor can include jobs without a usable time."""
    values = floor if floor and floor.ready_at > EARLIEST else (None, None, None)
    return dict(zip(("floor_priority", "floor_ready_at", "floor_id"), values, strict=True))


@dataclass(slots=True)
class Bookmark:
    """One queue's scan positions in one worker process.

    Attributes:
        marks: The position at which to start reading each priority, or ``None`` to start at its first row.
        passed: The partition keys that have jobs before the marks.
        has_key_rates: Whether the queue has a rate limit per key. Any number of keys can then be at their limit.
        has_dead_rows: Whether the last scan from the start passed many dead entries.
    """

    marks: dict[int, Position | None] = field(default_factory=dict)
    passed: Sequence[str] = ()
    has_key_rates: bool = False
    has_dead_rows: bool = False
    _floor: Floor | None = None
    _scanned_at: datetime = EARLIEST
    _scan_duration: timedelta = timedelta(0)
    _entries: int = 0
    _claims: int = 0
    _is_rescan: bool = True
    # Any thread may append. Positions that do not fit wait for the next scan from the start.
    _released: deque[tuple[int, Position]] = field(default_factory=lambda: deque(maxlen=1000))

    def begin_claim(self, now: datetime) -> None:
        """Go back to the start of the queue if that is due."""
        if len(self.marks) + (0 if self.has_key_rates else len(self.passed)) > MAX_SIZE:
            self.marks, self._entries = {}, 0
        self._claims += 1
        lifetime = self._entries * TIME_PER_ENTRY
        if self._claims < CLAIMS_PER_SLOW_SCAN:
            lifetime = max(lifetime, self._scan_duration * SLOW_SCAN_FACTOR)
        is_cheap = self._entries < MIN_ENTRIES
        is_due = is_cheap or not self._scanned_at <= now < self._scanned_at + lifetime
        self._is_rescan = is_due
        if is_due:
            self.marks, self.passed, self._floor = dict.fromkeys(self.marks), (), None
            self._scanned_at, self._entries, self._claims = now, 0, 0
        while self._released:
            priority, position = self._released.popleft()
            if mark := self.marks.get(priority):
                self.marks[priority] = min(mark, position)

    def go_back(self, priority: int, position: Position) -> None:
        """Make the next claim read from a job that has become ready without moving to the end of the queue."""
        self._released.append((priority, position))

    def add_scan(self, entries: int, *, live: int = 0) -> None:
        """Count the index entries that the current claim has passed, of which up to ``live`` were not dead."""
        if self._is_rescan and not self._entries:
            self.has_dead_rows = entries - live >= MIN_DEAD_ENTRIES
        self.add_cost(entries)

    def add_cost(self, entries: int) -> None:
        """Count work of the current claim, as a number of index entries."""
        if self._is_rescan:
            self._entries += entries

    def get_floor(self) -> Floor | None:
        """Return the position from which to look up the jobs of passed keys, or ``None`` for each key's first."""
        return self._floor if self.has_dead_rows else None

    def lower_floor(self, floor: Floor) -> None:
        """Include the first job that a claim has examined. Only a scan from the start raises the floor."""
        self._floor = min(floor, self._floor or floor)

    def end_claim(self, duration_s: float) -> None:
        if self._is_rescan:
            self._scan_duration = timedelta(seconds=duration_s)

    def advance(self, last: Positions, *, has_more: bool, now: datetime) -> None:
        """Move the marks to the ``last`` job that a claim examined in each priority.

        Args:
            has_more: Whether the claim stopped at the last of these jobs, rather than at the end of the queue.
        """
        recent = (now - COMMIT_MARGIN, 0)
        stopped_at = max(last, default=-math.inf) if has_more else math.inf
        self.move_to({priority: recent for priority in (*self.marks, *last) if priority < stopped_at})
        # Reading the recent jobs of a passed key again could block the claim again.
        self.move_to(last, limit=None if self.passed else recent)

    def move_to(self, positions: Positions, *, limit: Position | None = None) -> None:
        """Move the marks forward to these positions, but not beyond ``limit``."""
        for priority, (ready_at, job_id) in positions.items():
            if ready_at is not None and ready_at > EARLIEST:  # Rows without a usable time come first.
                position = min((ready_at, job_id), limit or (ready_at, job_id))
                self.marks[priority] = max(position, self.marks.get(priority) or position)


class BookmarkMixin(StoreMixin):
    @cached_property
    def _bookmarks(self) -> defaultdict[str, Bookmark]:
        """The bookmarks of the worker's claim loop. Other claims start at the beginning of their queues."""
        return defaultdict(Bookmark)


def mark_params(bookmarks: Mapping[str, Bookmark]) -> dict[str, Any]:
    """Return the parameters of ``_marks.sql`` for the bookmarks of these queues."""
    marks = [
        (queue, priority, *position)
        for queue, bookmark in bookmarks.items()
        for priority, position in bookmark.marks.copy().items()
        if position is not None
    ]
    names = ("mark_queues", "mark_priorities", "mark_ready_ats", "mark_ids")
    return {name: [mark[index] for mark in marks] for index, name in enumerate(names)}
