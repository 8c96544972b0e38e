"""Choose the parked jobs that get the next units of a step's rate limit. See ``records.step_lines``.

Queues take turns. Each serves its first level first, and the groups of that level take turns. Those that can't run
are passed over (``late_jobs``): they get no units, and no step gives way to them.

A turn is one call, but a woken job may make more, and a new one may find room. In a project with weights, each queue
counts those calls (``step_lines.get_share_counter()``), and the next search delays its turns by as many.

A woken job gets a ticket, which keeps its unit from later callers until the job is late. It also gets back its place
in its queue. For example, a job was due at 9:00 and parked at 9:01. It is woken at 9:30, when the oldest due job of
its priority is from 9:28. It goes just before that job, which is the same place as 9:00 would give it. Its
``ready_at`` therefore doesn't make the queue seem further behind than it is.
"""

import sys
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import chain, groupby, takewhile, zip_longest
from typing import Final

from django_belay.records import step_lines
from django_belay.records.slices import ReadCounts, from_ms, to_ms
from django_belay.records.step_limits import (
    RENEWAL,
    Refusal,
    StepLimit,
    get_ticket_lifetime_s,
    make_ticket,
)
from django_belay.records.step_lines import (
    LEAD,
    SEARCH_INTERVAL,
    LineState,
    Share,
    WaiterName,
    WakeUp,
    get_last_name,
)
from django_belay.records.turns import Turns
from django_belay.storage.base.late_jobs import Levels
from django_belay.storage.base.waiters import LineReader, Waiter, Wake

#: No job is woken while this many callers have tickets, because each call counts them.
MAX_TICKETS: Final = 500
#: A search under a limit of tokens or dollars wakes at most this many jobs, since it can't know in advance how many fit.
MAX_ESTIMATES: Final = 64
#: A search ends after reading this many waiters, as it holds a lock. The next one continues at once.
MAX_READ: Final = 2_000
#: After the lead, a woken job has a tenth of the period to start. That time is at least ``RENEWAL`` and at most this.
MAX_GRACE: Final = timedelta(seconds=10)
#: The longest time between searches while a job is late. It may be cancelled, which doesn't make the line due.
MAX_LATE_GAP: Final = timedelta(minutes=1)
#: The longest time between any two searches.
MAX_GAP: Final = timedelta(hours=1)
#: Statistics read this many of the lines that no worker is serving.
MAX_UNATTENDED: Final = 20


class _Walk:
    """Reads the waiters of a line in the order of their turns.

    Attributes:
        stale: The names of the waiters whose jobs no longer wait.
        wakes: The jobs to make due.
    """

    def __init__(
        self,
        reader: LineReader,
        limit: StepLimit,
        state: LineState,
        usage: Refusal,
        *,
        lead: timedelta,
        now: datetime,
    ) -> None:
        self._reader, self._limit, self._usage, self._now = reader, limit, usage, now
        self._lead = timedelta(0) if limit.cap else lead  # The usage of its next period is still unknown.
        self._levels = Levels()
        self._seen: set[str] = set()
        self._front: list[WaiterName] = []
        self._room = self._admitted_amount = self._refused_amount = 0
        self.state = state
        self.stale: list[str] = []
        self.wakes: list[Wake] = []

    def _begin(self) -> None:
        """Find the late jobs, and the number of calls that can start within the lead."""
        limit, now, usage = self._limit, self._now, self._usage
        units = range(
            1, min(MAX_TICKETS - usage.ahead, MAX_ESTIMATES if limit.has_amounts else MAX_TICKETS) + 1
        )
        self._room = bisect_right(
            units, now + self._lead, key=lambda count: usage.find_room(limit, count, now)
        )
        self._levels.load(self.state.watched, self._reader, limit, to_ms(now))

    def _admit(self, waiter: Waiter) -> bool:
        """Take a waiter's share of the room. If its estimate doesn't fit, no later waiter may pass it."""
        if self._room > 0 and self._limit.has_amounts:
            usage = replace(self._usage, ahead_amount=self._usage.ahead_amount + self._admitted_amount)
            if usage.find_room(self._limit, 1, self._now, waiter.amount) > self._now + self._lead:
                self._room, self._refused_amount = 0, waiter.amount
        if self._room <= 0:
            return False
        self._room -= waiter.units
        self._admitted_amount += waiter.amount
        return True

    def _must_stop(self) -> bool:
        """Return whether to stop instead of reading more waiters."""
        return False

    def _pass_over(self, head: WaiterName) -> None:
        """Handle a stalled level."""

    def _walk_queue(self, queue: str) -> Iterator[Waiter]:
        floors, last = self.state.floors, get_last_name(queue)
        found = self._reader.read_waiters(floors.pop(queue), last, groups=1, depth=1)
        if found:
            floors[queue] = found[0].name.floor
        while found:
            head = found[0].name
            if self._levels[head.level].is_stalled:
                self._pass_over(head)
            else:
                yield from self._walk_level(head)
            if self._must_stop():
                return
            found = self._reader.read_waiters(get_last_name(head.level), last, groups=1, depth=1)

    def _walk_level(self, head: WaiterName) -> Iterator[Waiter]:
        """Yield the parked jobs of the level that starts with ``head``. Each read covers more of its waiters."""
        late = self._levels[head.level].late
        count, depth = max(self._room, 0) + len(late) + 1, 2
        while True:
            found = self._read_groups(head, count, depth)
            groups = [group for group in found if group[0].name.group not in late]
            rounds = zip_longest(*(list(filter(self._is_new, group)) for group in groups))
            yield from filter(self._examine, filter(None, chain.from_iterable(rounds)))
            is_exhausted = len(found) < count and all(len(group) < depth for group in groups)
            if is_exhausted or self._must_stop():
                return
            if len(found) == count:
                count *= 4
            else:
                depth = max(4 * depth, depth + self._room // len(groups) + 1)

    def _read_groups(self, head: WaiterName, count: int, depth: int) -> list[list[Waiter]]:
        """Return the first waiters of the groups after the last turn, going round to the first group."""
        last, turn = get_last_name(head.level), self.state.get_last_turn(head.level)
        ranges = [(head.floor, last)]
        if turn >= head.group:
            ranges = [(get_last_name(turn), last), (head.floor, get_last_name(turn))]
        found: list[list[Waiter]] = []
        for after, end in ranges:
            if groups := count - len(found):
                waiters = self._reader.read_waiters(after, end, groups=groups, depth=depth)
                found += [list(group) for _, group in groupby(waiters, lambda one: one.name.group)]
        return found

    def _is_new(self, waiter: Waiter) -> bool:
        return waiter.name.text not in self._seen

    def _examine(self, waiter: Waiter) -> bool:
        """Return whether a waiter can use a unit now. If it never will, take it out of the line."""
        self._seen.add(waiter.name.text)
        if waiter.is_parking:
            self._front.append(waiter.name)
        elif waiter.wants_unit(self._limit):
            return True
        elif waiter.is_parked:
            self.wakes.append(Wake(waiter, self._now))
        else:
            self.stale.append(waiter.name.text)
        return False


class Search(_Walk):
    """One search of a line, under its lock.

    The storage backend then writes ``wakes``, ``stale`` and ``state``, or deletes the line if that has no floors.

    Attributes:
        room_at: When the next search would find more, unless that depends on something other than time.
    """

    def __init__(
        self,
        reader: LineReader,
        limit: StepLimit,
        state: LineState,
        usage: Refusal,
        *,
        lead: timedelta,
        now: datetime,
    ) -> None:
        super().__init__(reader, limit, state, usage, lead=lead, now=now)
        self._grace = lead + min(max(min(map(limit.get_cycle, limit.quotas)) / 10, RENEWAL), MAX_GRACE)
        self._chosen: list[Waiter] = []
        self._probes: list[Waiter] = []
        self._first_room = 0
        self._is_cut_short = False
        self.room_at: datetime | None = None

    def run(self, read: ReadCounts, skipped: Collection[str], weights: Mapping[str, int]) -> None:
        """Fill the room that the limit has, except from the ``skipped`` queues, and find the line's new front."""
        limit, now, state = self._limit, self._now, self.state
        self._begin()
        self._first_room = self._room
        shares = state.pop_shares()
        turns = Turns(
            {step_lines.get_queue_prefix(limit.key_hash, queue): weights[queue] for queue in weights},
            {queue: share.lead for queue, share in shares.items()},
        )
        queues = {*shares, *state.floors} if weights else ()
        counters = {queue: self._charge(read, turns, queue, shares.get(queue)) for queue in queues}
        self._take_turns(turns, skipped)
        self._wake_chosen()
        # Tickets are left out, because their callers may never use them.
        free_at = self._usage.without_tickets().find_room(limit, 1, now, self._refused_amount) - self._lead
        if self._is_cut_short:
            due = self.room_at = now
        else:
            self.room_at = free_at if free_at > now and state.floors else None
            due = max(min(self._list_next_changes(free_at)), now + SEARCH_INTERVAL)
        state.due, state.signature, state.watched = to_ms(due), limit.signature, dict(self._levels.dump())
        state.front = [next(names).text for _, names in groupby(sorted(self._front), lambda one: one.queue)]
        state.drop_unused_cursors()
        if self._front or self._is_cut_short:  # A queue owes nothing for what no other job was waiting for.
            for queue, counter in counters.items():
                state.set_share(queue, Share(turns.get_lead(queue), *counter))

    def _must_stop(self) -> bool:
        self._is_cut_short |= len(self._seen) >= MAX_READ and bool(self.stale or self.wakes or self._chosen)
        return self._is_cut_short

    def _charge(self, read: ReadCounts, turns: Turns, queue: str, share: Share | None) -> tuple[int, int]:
        """Charge a queue for its calls since the last search. Return its latest counter's window and value."""
        bucket, window = step_lines.get_share_counter(self._limit.name, queue, self._now)
        counts = read(bucket, share.window if share else window, sys.maxsize)
        if share:
            turns.charge(queue, max(sum(counts.values()) - share.charged, 0))
        return max(counts.items(), default=(window, 0))

    def _take_turns(self, turns: Turns, skipped: Collection[str]) -> None:
        state = self.state
        passed = {step_lines.get_queue_prefix(self._limit.key_hash, queue) for queue in skipped}
        ordered = sorted(state.floors.keys() - passed, key=lambda queue: (queue <= state.queue, queue))
        walks = {queue: self._walk_queue(queue) for queue in ordered}
        for queue in turns.order(walks):
            if self._is_cut_short:
                return
            waiter = next(walks[queue], None)
            if waiter and self._admit(waiter):
                turns.serve(
                    queue, step_lines.get_call_size(self._limit, waiter.amount) if turns.weights else 1
                )
                self._chosen.append(waiter)
                state.queue = queue
                state.set_last_turn(waiter.name)
                continue
            del walks[queue]
            if waiter:
                self._front.append(waiter.name)

    def _pass_over(self, head: WaiterName) -> None:
        """Choose probes from different groups, unless earlier ones still have time to start."""
        level, probes = self._levels[head.level], dict[str, Waiter]()
        count = 0 if level.pending else min(self._first_room, level.free_watches)
        for _, waiter in zip(range(count), self._walk_level(head), strict=False):
            if waiter.name.group in probes:
                break
            probes[waiter.name.group] = waiter
            self.state.set_last_turn(waiter.name)
        self._probes += probes.values()

    def _wake_chosen(self) -> None:
        woken, now_ms, late_at = self._chosen + self._probes, to_ms(self._now), self._now + self._grace
        positions = self._find_queue_positions(woken)
        for index, waiter in enumerate(woken):
            name, is_probe = waiter.name, index >= len(self._chosen)
            turn_ms = now_ms - len(woken) + 1 + index  # This orders the jobs and their tickets.
            ready_ms = min(turn_ms, max(waiter.place_ms, positions[name.priority]))
            ticket = 0 if is_probe else make_ticket(name.job_id, from_ms(turn_ms))
            reports_from = None
            if self._levels[name.level].watch(name, ready_ms, to_ms(late_at)):
                reports_from = now_ms if is_probe else to_ms(late_at)
            notice = WakeUp(self._limit.identity, ticket, reports_from).to_payload(from_ms(ready_ms))
            lifetime_s = get_ticket_lifetime_s(ticket, late_at) if ticket else 0
            self.wakes.append(Wake(waiter, from_ms(ready_ms), ticket or None, lifetime_s, notice))

    def _find_queue_positions(self, woken: list[Waiter]) -> dict[str, int]:
        """Return a time for each priority that is just before its due jobs, other than those that were woken."""
        positions = {}
        for waiter in sorted(woken, key=lambda one: one.place_ms):
            priority, job = waiter.name.priority, waiter.job
            if priority not in positions:
                start_ms, after_ms = self.state.get_empty_range(priority, waiter.place_ms)
                first = self._reader.find_first_due(job.queue, job.priority, after_ms=after_ms, now=self._now)
                positions[priority] = to_ms(self._now) if first is None else first - 1
                self.state.set_empty_range(priority, start_ms, positions[priority])
        return positions

    def _list_next_changes(self, free_at: datetime) -> Iterator[datetime]:
        """Yield the times at which to search again. Joining, resuming a queue and starting late also make it due."""
        now = self._now
        yield now + MAX_GAP
        if self._front:
            yield free_at
        elif self.stale or self.wakes:  # The line may be empty now.
            yield now
        for level in self._levels.values():
            for watch in level.late.values():
                yield now + min(max(now - from_ms(watch.late_ms), self._grace), MAX_LATE_GAP)
            if self._front or level.is_stalled:
                yield from (from_ms(watch.late_ms) for watch in level.pending.values())
            if level.is_stalled and free_at > now:
                yield free_at


class Preview(_Walk):
    """Finds the jobs that a line would wake if it were searched, and changes only its own copy of the state."""

    def count(self) -> list[tuple[str, str, int, datetime]]:
        """Return the result of ``count_unwoken_jobs()``. Each queue is counted as if it had all the room."""
        self._begin()
        room, due, counts = self._room, from_ms(self.state.due), Counter[tuple[str, str]]()
        oldest: dict[tuple[str, str], datetime] = {}
        for queue in list(self.state.floors) if room else ():
            self._room, self._admitted_amount = room, 0
            for waiter in takewhile(self._admit, self._walk_queue(queue)):
                if waiter.until_ms > to_ms(self._now):  # Otherwise the job is due anyway.
                    key = waiter.job.queue, waiter.job.state or ""
                    counts[key] += 1
                    oldest.setdefault(key, due if due <= self._now else from_ms(waiter.name.since_ms))
                if self._room <= 0:
                    break
        return [(*key, count, oldest[key]) for key, count in counts.items()]


def is_unattended(state: LineState, signatures: Mapping[str, str], now: datetime) -> bool:
    """Return whether a search is overdue, or the last one passed over every job.

    PostgreSQL evaluates the same rule in ``list_unattended_lines.sql``.
    """
    has_changed = state.signature != signatures.get(state.name, state.signature)
    return state.due <= to_ms(now - LEAD) or has_changed or not state.front
