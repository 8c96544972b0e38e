"""Choose the parked jobs that get the next units of a step's rate limit. See ``records.step_lines``.

Queues take turns. Each serves its first level first, and the groups of that level take turns.
A woken job gets a ticket, which keeps its unit from later callers until the job is late.

A late job shows that its group cannot run, for example because its queue has no worker or its tenant no free slot.
The group is passed over until the job has been claimed: it gets no units, and no step gives way to it.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import chain, groupby, zip_longest
from typing import Any, Final, NamedTuple, Protocol

from django_belay.contract.job import JSON
from django_belay.records import step_lines
from django_belay.records.slices import ReadCounts, from_ms, to_ms
from django_belay.records.step_limits import StepLimit, get_ticket_lifetime_s, make_ticket, read_refusal
from django_belay.records.step_lines import (
    GROUP_END,
    LEVEL_END,
    QUEUE_END,
    LineState,
    get_floor,
    get_job_id,
    get_last_name,
)

#: No job is woken while this many callers have tickets, because each call counts them.
MAX_TICKETS: Final = 500
#: A search ends after reading this many waiters, as it holds a lock. The next one continues at once.
MAX_READ: Final = 2_000
#: The groups that are watched in each level. If all are late, the whole level is passed over.
MAX_WATCHED: Final = 32
#: Such a level is tried again after this many grace periods, because its other groups may be able to run.
RETRY_GRACES: Final = 5
MAX_CURSORS: Final = 100
#: A woken job is late after a tenth of the period, within these bounds.
MIN_GRACE, MAX_GRACE = timedelta(seconds=1), timedelta(seconds=10)
#: The shortest time between searches.
MIN_GAP: Final = timedelta(milliseconds=100)
#: The longest time between searches while a job is late. It may be cancelled, which doesn't make the line due.
MAX_LATE_GAP: Final = timedelta(minutes=1)
#: The longest time between any two searches.
MAX_GAP: Final = timedelta(hours=1)


class JobState(NamedTuple):
    """The columns that tell whether a job still waits. A job that does not exist has the defaults."""

    state: str | None = None
    ready_at: datetime | None = None
    leased_by: str | None = None
    queue: str = ""
    priority: int = 0

    def is_parked_until(self, ms: int) -> bool:
        return self.state in ("ready", "awaiting", "paused") and step_lines.is_same_time(self.ready_at, ms)

    def can_run_in(self, limit: StepLimit, group: str) -> bool:
        """Return whether the job is not frozen, and still has the queue and priority of a group."""
        prefix = step_lines.get_priority_prefix(limit.key_hash, self.queue, self.priority)
        return self.state != "paused" and group.startswith(prefix)


class Waiter(NamedTuple):
    name: str
    payload: Mapping[str, Any]
    job: JobState

    @property
    def is_parking(self) -> bool:
        """Whether the run that joined the line has yet to end."""
        return self.job.state == "running" and self.job.leased_by == self.payload["run"]

    @property
    def is_parked(self) -> bool:
        return self.job.is_parked_until(self.payload["until"])

    def wants_unit(self, limit: StepLimit) -> bool:
        return self.is_parking or (self.is_parked and self.job.can_run_in(limit, self.name))


class Wake(NamedTuple):
    """A job to make due. One that is frozen or has been moved gets no ticket, and asks the limit again.

    Attributes:
        notice: The new payload of the signal ``IN_LINE``, for a job that gets a ticket.
    """

    waiter: Waiter
    ready_at: datetime
    ticket: int | None = None
    lifetime_s: int = 0
    notice: JSON = None


class LineReader(Protocol):
    def read_waiters(self, after: str, last: str, *, groups: int, depth: int) -> list[Waiter]:
        """Return the first ``depth`` waiters of the first ``groups`` groups in a range of names, in order."""

    def read_jobs(self, job_ids: Sequence[int]) -> list[JobState]: ...


class Search:
    """One search of a line, under its lock.

    The storage backend then writes ``wakes``, ``stale`` and ``state``, or deletes the line if that has no floors.

    Attributes:
        stale: The names of the waiters whose jobs no longer wait.
        room_at: When the next search would find more, unless that depends on something other than time.
    """

    def __init__(
        self, reader: LineReader, limit: StepLimit, state: LineState, *, lead: timedelta, now: datetime
    ) -> None:
        self._reader, self._limit, self._lead, self._now = reader, limit, lead, now
        self._grace = lead + min(max(min(quota.cycle for quota in limit.quotas) / 10, MIN_GRACE), MAX_GRACE)
        self._seen: set[str] = set()
        self._late: set[str] = set()
        self._chosen: list[Waiter] = []
        self._front: list[str] = []
        self._room = 0
        self._is_cut_short = False
        self.state = state
        self.wakes: list[Wake] = []
        self.stale: list[str] = []
        self.room_at: datetime | None = None

    def run(self, read: ReadCounts, skipped: Collection[str]) -> None:
        """Fill the room that the limit has, except from the ``skipped`` queues, and find the line's new front."""
        limit, now, horizon = self._limit, self._now, self._now + self._lead
        usage = read_refusal(limit, read, sys.maxsize, now)
        units = range(1, MAX_TICKETS - usage.ahead + 1)
        self._room = bisect_right(units, horizon, key=lambda count: usage.find_room(limit, count, now))
        self._find_late_groups()
        self._take_turns(skipped)
        self._give_tickets()
        # Tickets are left out, because their callers may never use them.
        free_at = usage.without_tickets().find_room(limit, 1, now) - self._lead
        if self._is_cut_short:
            due = self.room_at = now
        else:
            self.room_at = free_at if free_at > now and self.state.floors else None
            due = max(min(self._list_next_changes(free_at)), now + MIN_GAP)
        self.state.due, self.state.signature = to_ms(due), limit.signature

    def _list_next_changes(self, free_at: datetime) -> Iterator[datetime]:
        """Yield the times at which to search again. Joining, resuming a queue and starting late also make it due."""
        now = self._now
        yield now + MAX_GAP
        if self._front:
            yield free_at
        elif self.stale or self.wakes:  # The line may be empty now.
            yield now
        for group, (_, _, late_at) in self.state.watched.items():
            if group in self._late:
                yield now + min(max(now - from_ms(late_at), self._grace), MAX_LATE_GAP)
            elif self._front:
                yield from_ms(late_at)

    def _find_late_groups(self) -> None:
        watched = self.state.watched
        groups = [group for group, (_, _, late_at) in watched.items() if late_at <= to_ms(self._now)]
        jobs = self._reader.read_jobs([watched[group][0] for group in groups]) if groups else []
        for group, job in zip(groups, jobs, strict=True):
            if job.is_parked_until(watched[group][1]) and job.can_run_in(self._limit, group):
                self._late.add(group)
        counts = Counter(group[:LEVEL_END] for group in self._late)
        retry_before = to_ms(self._now - RETRY_GRACES * self._grace)
        for group in groups:
            if counts[group[:LEVEL_END]] >= MAX_WATCHED and watched[group][1] <= retry_before:
                self._late.discard(group)
            if group not in self._late:
                del watched[group]

    def _take_turns(self, skipped: Collection[str]) -> None:
        state = self.state
        passed = {step_lines.get_queue_prefix(self._limit.key_hash, queue) for queue in skipped}
        ordered = sorted(state.floors.keys() - passed, key=lambda queue: (queue <= state.queue, queue))
        queues = deque(map(self._walk_queue, ordered))
        while queues and not self._is_cut_short:
            queue = queues.popleft()
            waiter = next(queue, None)
            if waiter and self._room > 0:
                queues.append(queue)
                self._chosen.append(waiter)
                self._room -= waiter.payload["units"]
                state.queue = waiter.name[:QUEUE_END]
                state.cursors[waiter.name[:LEVEL_END]] = waiter.name[:GROUP_END]
            elif waiter:
                self._front.append(waiter.name)
        state.cursors = dict(sorted(state.cursors.items())[:MAX_CURSORS])
        state.front = [next(names) for _, names in groupby(sorted(self._front), lambda one: one[:QUEUE_END])]

    def _walk_queue(self, queue: str) -> Iterator[Waiter]:
        floors, last = self.state.floors, get_last_name(queue)
        found = self._reader.read_waiters(floors.pop(queue), last, groups=1, depth=1)
        if found:
            floors[queue] = get_floor(found[0].name)
        while found:
            head = found[0].name
            yield from self._walk_level(head)
            if self._is_cut_short:
                return
            found = self._reader.read_waiters(get_last_name(head[:LEVEL_END]), last, groups=1, depth=1)

    def _walk_level(self, head: str) -> Iterator[Waiter]:
        """Yield the parked jobs of the level that starts with ``head``. Each read covers more of its waiters."""
        late = sum(group.startswith(head[:LEVEL_END]) for group in self._late)
        count, depth = max(self._room, 0) + late + 1, 2
        while late < MAX_WATCHED:
            found = self._read_groups(head, count, depth)
            groups = [group for group in found if group[0].name[:GROUP_END] not in self._late]
            rounds = zip_longest(*(list(filter(self._is_new, group)) for group in groups))
            yield from filter(self._examine, filter(None, chain.from_iterable(rounds)))
            if len(found) < count and all(len(group) < depth for group in groups):
                return
            if len(self._seen) >= MAX_READ and (self.stale or self.wakes or self._chosen):
                self._is_cut_short = True
                return
            if len(found) == count:
                count *= 4
            else:
                depth = max(4 * depth, depth + self._room // len(groups) + 1)

    def _read_groups(self, head: str, count: int, depth: int) -> list[list[Waiter]]:
        """Return the first waiters of the groups after the cursor, going round to the first group."""
        first, last = get_floor(head), get_last_name(head[:LEVEL_END])
        cursor = self.state.cursors.get(head[:LEVEL_END], "")
        ranges = [(first, last)]
        if cursor >= head[:GROUP_END]:
            ranges = [(get_last_name(cursor), last), (first, get_last_name(cursor))]
        found: list[list[Waiter]] = []
        for after, end in ranges:
            if groups := count - len(found):
                waiters = self._reader.read_waiters(after, end, groups=groups, depth=depth)
                found += [list(group) for _, group in groupby(waiters, lambda one: one.name[:GROUP_END])]
        return found

    def _is_new(self, waiter: Waiter) -> bool:
        return waiter.name not in self._seen

    def _examine(self, waiter: Waiter) -> bool:
        """Return whether a waiter can use a unit now. If it never will, take it out of the line."""
        self._seen.add(waiter.name)
        if waiter.is_parking:
            self._front.append(waiter.name)
        elif waiter.wants_unit(self._limit):
            return True
        elif waiter.is_parked:
            self.wakes.append(Wake(waiter, self._now))
        else:
            self.stale.append(waiter.name)
        return False

    def _give_tickets(self) -> None:
        """Give each chosen job its own ``ready_at``, from which its next run computes the ticket's number."""
        watched, late_at = self.state.watched, self._now + self._grace
        counts = Counter(group[:LEVEL_END] for group in watched)
        for ms, waiter in enumerate(self._chosen, to_ms(self._now) - len(self._chosen) + 1):
            job_id, group = get_job_id(waiter.name), waiter.name[:GROUP_END]
            notice: dict[str, JSON] = {"until": ms, "woken_by": self._limit.identity}
            if group not in watched and counts[group[:LEVEL_END]] < MAX_WATCHED:
                counts[group[:LEVEL_END]] += 1
                watched[group] = [job_id, ms, to_ms(late_at)]
                notice["late_at"] = to_ms(late_at)
            ticket = make_ticket(job_id, from_ms(ms))
            lifetime_s = get_ticket_lifetime_s(ticket, late_at)
            self.wakes.append(Wake(waiter, from_ms(ms), ticket, lifetime_s, notice))
