"""Choose the parked jobs that get the next units of a step's rate limit. See ``records.step_lines``.

Queues take turns. Each serves its lowest priority number first, and the lanes of that priority take turns.
A woken job gets a ticket, which keeps its unit from later callers until the job is late.

A late job may be in a queue that has no worker or no free slot. Its lane is passed over until it has been claimed,
so that it does not keep taking units from the others. The rest of the lane may be able to run, though, so it gets
another turn after one period or a minute if nobody else wants the units, and after a few in any case.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import chain, groupby, takewhile, zip_longest
from typing import Any, Final, NamedTuple, Protocol

from django_belay.records import step_lines
from django_belay.records.slices import ReadCounts, from_ms, to_ms
from django_belay.records.step_limits import (
    StepLimit,
    get_ticket_lifetime_s,
    make_ticket,
    read_refusal,
)
from django_belay.records.step_lines import (
    LANE_END,
    PRIORITY_END,
    QUEUE_END,
    LineState,
    get_first_name,
    get_job_id,
    get_last_name,
)

#: No job is woken while this many callers have tickets, because each call counts them.
MAX_TICKETS: Final = 500
#: A search ends after reading this many waiters, as it holds a lock. The next one continues at once.
MAX_READ: Final = 2_000
#: The lanes that are watched in each queue and priority. If all are late, the others are passed over too.
MAX_WATCHED: Final = 32
MAX_CURSORS: Final = 100
#: A woken job is late after a tenth of the period, within these bounds.
MIN_GRACE, MAX_GRACE = timedelta(seconds=1), timedelta(seconds=10)
#: A late lane is passed over for at most this many periods. A period counts as at least ``MAX_GRACE``.
MAX_LATE_PERIODS: Final = 5
#: The longest time for which a late lane is passed over while nobody else wants the units.
MAX_IDLE: Final = timedelta(minutes=1)
#: The shortest and the longest time between searches.
MIN_GAP, MAX_GAP = timedelta(milliseconds=100), timedelta(hours=1)
#: The time after a search that found room but no job.
IDLE_GAP: Final = timedelta(seconds=1)
#: How many waiters of each queue a caller reads to find one that still waits.
FRONT_DEPTH: Final = 8


class JobState(NamedTuple):
    """The columns that tell whether a job still waits. All are ``None`` if it does not exist."""

    state: str | None = None
    ready_at: datetime | None = None
    leased_by: str | None = None
    queue: str | None = None

    def is_parked_until(self, ms: int) -> bool:
        # The journal rounds up to a millisecond.
        is_same_time = self.ready_at is not None and abs(to_ms(self.ready_at) - ms) <= 1
        return is_same_time and self.state in ("ready", "awaiting", "paused")


class Waiter(NamedTuple):
    name: str
    payload: Mapping[str, Any]
    job: JobState

    @property
    def is_parking(self) -> bool:
        """Whether the run that joined the line has yet to end."""
        return self.job.state == "running" and self.job.leased_by == self.payload["run"]


def find_first_waiters(front: Sequence[Waiter]) -> list[str]:
    """Return the name of each queue's first waiter that could use a unit, given its first ``FRONT_DEPTH``.

    If none of those could, the last stands for any that follow, so that steps that wait in place cannot starve them.
    """
    names: list[str] = []
    for _, waiters in groupby(front, lambda one: one.name[:QUEUE_END]):
        for position, one in enumerate(waiters, 1):
            is_parked = one.job.is_parked_until(one.payload["until"]) and one.job.state != "paused"
            if is_parked or one.is_parking or position == FRONT_DEPTH:
                names.append(one.name)
                break
    return names


class Wake(NamedTuple):
    """A job to make due. A frozen one gets no ticket, and asks the limit again once it is unfrozen."""

    waiter: Waiter
    ready_at: datetime
    ticket: int | None = None
    lifetime_s: int = 0


class LineReader(Protocol):
    def read_waiters(self, after: str, last: str, *, width: int, groups: int, depth: int) -> list[Waiter]:
        """Return the first ``depth`` waiters of the first ``groups`` groups in a range of names, in order.

        The names in a group have the same first ``width`` characters.
        """

    def read_jobs(self, job_ids: Sequence[int]) -> list[JobState]: ...


class Search:
    """One search of a line, under its lock. The storage backend then writes ``state``, ``wakes`` and ``stale``.

    Attributes:
        stale: The names of the waiters whose jobs no longer wait.
        room_at: When the next search would find more, unless that depends on something other than time.
    """

    def __init__(
        self, reader: LineReader, limit: StepLimit, state: LineState, *, lead: timedelta, now: datetime
    ) -> None:
        self._reader, self._limit, self._lead, self._now = reader, limit, lead, now
        self._grace = lead + min(max(min(quota.cycle for quota in limit.quotas) / 10, MIN_GRACE), MAX_GRACE)
        self._period = timedelta(seconds=min(quota.period_s for quota in limit.quotas))
        self._seen: set[str] = set()
        self._late: set[str] = set()
        self._chosen: list[Waiter] = []
        self._room = 0
        self._is_cut_short = False
        self.state = state
        self.wakes: list[Wake] = []
        self.stale: list[str] = []
        self.room_at: datetime | None = None

    def run(self, read: ReadCounts, heads: Sequence[str], skipped: Collection[str]) -> None:
        """Fill the room that the limit has.

        Args:
            heads: The name of the first waiter of each queue.
            skipped: The queues whose jobs cannot be claimed.
        """
        limit, now, horizon = self._limit, self._now, self._now + self._lead
        usage = read_refusal(limit, read, sys.maxsize, now)
        units = range(1, MAX_TICKETS - usage.ahead + 1)
        self._room = bisect_right(units, horizon, key=lambda count: usage.find_room(limit, count, now))
        if self._room:
            self._find_late_lanes()
            self._release_late_lanes(MAX_LATE_PERIODS * max(self._period, MAX_GRACE))
            self._take_turns(heads, skipped)
            if self._room > 0 and self._release_late_lanes(min(self._period, MAX_IDLE)):
                self._take_turns(heads, skipped)
            self._give_tickets()
        # Tickets are left out, because their callers may never use them.
        free_at = usage.without_tickets().find_room(limit, 1, now) - self._lead
        if self._is_cut_short:
            due = self.room_at = now
        else:
            self.room_at = free_at if free_at > now else None
            is_idle = self._room > 0 and not self._chosen
            due = min(max(free_at, now + (IDLE_GAP if is_idle else MIN_GAP)), now + MAX_GAP)
        self.state.due, self.state.quota = to_ms(due), limit.quota

    def _find_late_lanes(self) -> None:
        watched = self.state.watched
        lanes = [lane for lane, (_, _, late_at) in watched.items() if late_at <= to_ms(self._now)]
        jobs = self._reader.read_jobs([watched[lane][0] for lane in lanes]) if lanes else []
        for lane, job in zip(lanes, jobs, strict=True):
            if job.state == "ready" and job.is_parked_until(watched[lane][1]):
                self._late.add(lane)
            else:
                del watched[lane]

    def _release_late_lanes(self, age: timedelta) -> bool:
        """Stop passing over the lanes whose jobs were woken at least this long ago. Return whether there were any."""
        lanes = {lane for lane in self._late if self.state.watched[lane][1] <= to_ms(self._now - age)}
        self._late -= lanes
        for lane in lanes:
            del self.state.watched[lane]
        return bool(lanes)

    def _take_turns(self, heads: Sequence[str], skipped: Collection[str]) -> None:
        state = self.state
        ordered = sorted(heads, key=lambda head: (head[:QUEUE_END] <= state.queue, head))
        prefixes = {step_lines.get_queue_prefix(self._limit.key_hash, queue) for queue in skipped}

        def may_run(waiter: Waiter) -> bool:
            """A skipped queue ends at its first job that has not been moved out of it."""
            return waiter.name[:QUEUE_END] not in prefixes or waiter.job.queue not in skipped

        queues = deque(takewhile(may_run, self._walk_queue(head)) for head in ordered)
        while queues and self._room > 0 and not self._is_cut_short:
            queue = queues.popleft()
            if waiter := next(queue, None):
                queues.append(queue)
                self._chosen.append(waiter)
                self._room -= waiter.payload["units"]
                state.queue = waiter.name[:QUEUE_END]
                state.cursors[waiter.name[:PRIORITY_END]] = waiter.name[:LANE_END]
        state.cursors = dict(sorted(state.cursors.items())[:MAX_CURSORS])

    def _walk_queue(self, head: str) -> Iterator[Waiter]:
        while True:
            yield from self._walk_priority(head[:PRIORITY_END])
            if self._is_cut_short:
                return
            after, last = get_last_name(head[:PRIORITY_END]), get_last_name(head[:QUEUE_END])
            found = self._reader.read_waiters(after, last, width=QUEUE_END, groups=1, depth=1)
            if not found:
                return
            head = found[0].name

    def _walk_priority(self, prefix: str) -> Iterator[Waiter]:
        """Yield the parked jobs of one queue and priority. Each read covers more lanes, or more of each."""
        late = sum(lane.startswith(prefix) for lane in self._late)
        count, depth = self._room + late + 1, 2
        while late < MAX_WATCHED:
            found = self._read_lanes(prefix, count, depth)
            lanes = [lane for lane in found if lane[0].name[:LANE_END] not in self._late]
            rounds = zip_longest(*(list(filter(self._is_new, lane)) for lane in lanes))
            yield from filter(self._examine, filter(None, chain.from_iterable(rounds)))
            if len(found) < count and all(len(lane) < depth for lane in lanes):
                return
            if len(self._seen) >= MAX_READ and (self.stale or self.wakes or self._chosen):
                self._is_cut_short = True
                return
            if len(found) == count:
                count *= 4
            else:
                depth = max(4 * depth, depth + self._room // len(lanes) + 1)

    def _read_lanes(self, prefix: str, count: int, depth: int) -> list[list[Waiter]]:
        """Return the first waiters of the lanes after the cursor, going round to the first lane."""
        first, last = get_first_name(prefix), get_last_name(prefix)
        cursor = self.state.cursors.get(prefix)
        ranges = (
            [(get_last_name(cursor), last), (first, get_last_name(cursor))] if cursor else [(first, last)]
        )
        lanes: list[list[Waiter]] = []
        for after, end in ranges:
            if groups := count - len(lanes):
                waiters = self._reader.read_waiters(after, end, width=LANE_END, groups=groups, depth=depth)
                lanes += [list(lane) for _, lane in groupby(waiters, lambda one: one.name[:LANE_END])]
        return lanes

    def _is_new(self, waiter: Waiter) -> bool:
        return waiter.name not in self._seen

    def _examine(self, waiter: Waiter) -> bool:
        """Return whether a waiter can use a unit. If it never will, take it out of the line."""
        self._seen.add(waiter.name)
        job = waiter.job
        if job.is_parked_until(waiter.payload["until"]):
            if job.state != "paused":
                return True
            self.wakes.append(Wake(waiter, self._now))
        elif not waiter.is_parking:
            self.stale.append(waiter.name)
        return False

    def _give_tickets(self) -> None:
        """Give each chosen job its own ``ready_at``, from which its next run computes the ticket's number."""
        watched, late_at = self.state.watched, self._now + self._grace
        counts = Counter(lane[:PRIORITY_END] for lane in watched)
        for ms, waiter in enumerate(self._chosen, to_ms(self._now) - len(self._chosen) + 1):
            job_id, lane = get_job_id(waiter.name), waiter.name[:LANE_END]
            ticket = make_ticket(job_id, from_ms(ms))
            self.wakes.append(Wake(waiter, from_ms(ms), ticket, get_ticket_lifetime_s(ticket, late_at)))
            if lane not in watched and counts[lane[:PRIORITY_END]] < MAX_WATCHED:
                counts[lane[:PRIORITY_END]] += 1
                watched[lane] = [job_id, ms, to_ms(late_at)]
