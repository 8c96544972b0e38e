"""Make each attempt of a ``@step(rate=...)`` call wait for a unit of its limit.

``records.step_limits`` and ``records.step_lines`` describe the stored state. For example, 1,000 imports start under
a limit of 10 a second:

1. The first ten calls find room, and cost one round trip each.
2. The next ones leave a ticket and wait in place. Each later call takes a new ticket, so their jobs alternate.
3. If the wait is long, or another job needs the slot, the job parks and joins the limit's line. While anyone is in
   the line, the other jobs that find no room join it too.
4. Just before there is room, a supervisor wakes the next jobs and gives them tickets. Each then has a *turn*: it may
   wait in place for some further calls, unless a job with a higher priority is in the line. A turn grows with the
   job's history, which makes replays rarer as they become more expensive.

A parked job's ``ready_at`` matters only if nothing wakes it. It then asks again, and keeps its place in the line.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from django_belay.contract.job import Job
from django_belay.engine.durable.calls.step_waits import StepWait
from django_belay.engine.durable.history.index import History
from django_belay.engine.held_slots import Hold
from django_belay.engine.stopwatch import Stopwatch
from django_belay.exceptions import Interrupt, Park, Snooze
from django_belay.records import step_lines
from django_belay.records.reserved import FAILED, THROTTLED
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_history import read_value
from django_belay.records.step_limits import (
    Refusal,
    StepLimit,
    get_ticket_lifetime_s,
    get_ticket_time,
    make_ticket,
)
from django_belay.records.step_lines import LEAD, PRIORITY_END, QUEUE_END

if TYPE_CHECKING:
    from django_belay.engine.durable.attempt import Attempt

#: The longest wait in place for a step that doesn't set ``wait_in_place``.
DEFAULT_WAIT_S = 5.0
#: A step that waits in place renews its ticket this often. A ticket that misses two renewals expires.
RENEWAL = timedelta(seconds=1)
#: A parked job that nothing wakes asks again this long after the limit has room. After that it waits much longer,
#: so that the jobs of a long backlog run no more often than those of a short one.
FIRST_FALLBACK, LATER_FALLBACK = timedelta(minutes=45), timedelta(days=1)
#: Woken jobs are claimed in any order. One that is running moves its ticket this far ahead, so that it does not keep
#: its slot and leave a unit idle for one that has yet to start.
HEAD_START = 2 * LEAD
#: While nobody is parked, each level of priority up to this many moves a ticket by a minute.
MAX_PRIORITY = 1_000
#: A sweep can prune a ticket this long after it has expired.
TICKET_RETENTION = timedelta(minutes=1)
#: A pause is limited to this or the period, in case a header was misread.
MAX_PAUSE = timedelta(days=1)


class Throttled(Interrupt):
    """Raised inside a call that cannot wait for its rate limit in place.

    Attributes:
        until: When the job resumes if it parks and nothing wakes it.
        retry_at: When the call asks again if other tasks keep the job running.
    """

    def __init__(self, until: datetime, retry_at: datetime) -> None:
        self.until, self.retry_at = until, retry_at


class _Place(NamedTuple):
    """What a job needs to join a line when it parks. See ``Throttled`` for the first two fields."""

    until: datetime
    retry_at: datetime
    limit: StepLimit
    name: str
    units: int
    ticket: int


@dataclass(eq=False)
class _Usage:
    """One run's use of a limit and key. The locks let one call wait at a time, however many tasks the job has.

    Attributes:
        calls: The names of the calls, including replayed ones.
        served: The units taken since the run began or last left a call to park.
        has_turn: Whether the job was woken before taking those.
        ticket: The ticket for the first call of the turn.
        unchecked_ticket: The ticket that is stored if the job was woken, and not rescheduled or retried.
        since: When the job first parked for its next unit, which gives it its place in the line.
        until: The fallback that was last recorded for that wait.
        place: Set when a call is left to park. The job's other tasks do not ask before its ``retry_at``.
        is_line_empty: Whether no job was in the line when the run last looked.
    """

    calls: set[str] = field(default_factory=set)
    served: int = 0
    has_turn: bool = False
    ticket: int | None = None
    unchecked_ticket: int | None = None
    since: datetime | None = None
    until: datetime | None = None
    place: _Place | None = None
    is_line_empty: bool = False
    thread_lock: threading.Lock = field(default_factory=threading.Lock)
    task_locks: defaultdict[object, asyncio.Lock] = field(default_factory=lambda: defaultdict(asyncio.Lock))


class Throttles:
    """The state that the rate-limited calls of one run share.

    Attributes:
        usage: The use of each limit, by its ``identity``.
    """

    def __init__(self, history: History, job: Job) -> None:
        self.usage: defaultdict[str, _Usage] = defaultdict(_Usage)
        self._all_waits = Stopwatch()
        self._nested_waits: dict[str, Stopwatch] = {}
        records = [
            read_value(step) for step in list(history.steps.values()) if step.name.startswith(THROTTLED)
        ]
        for record in records:
            # The records of 1.2 have no "since". Its jobs start anew at the time that they booked.
            if "since" in record and history.steps.keys().isdisjoint(
                (record["call"], FAILED + record["call"])
            ):
                usage = self.usage[record["booking"]] = _Usage()
                usage.since, usage.until = from_ms(record["since"]), from_ms(record["until"])
                if job.ready_at and job.ready_at != usage.until:
                    usage.unchecked_ticket = make_ticket(job.id, job.ready_at)

    def join_lines(self, attempt: Attempt, error: BaseException) -> None:
        """If ``error`` parks the job, join the line of each limit that it waits for. This blocks."""
        if not isinstance(error, Park | Snooze):
            return
        ready_at = error.until if isinstance(error, Snooze) else error.deadline
        # A call that has lost a race no longer waits.
        awaited = {ready_at, *(wait.deadline for wait in attempt.parked_on)}
        for usage in list(self.usage.values()):
            if ready_at and (place := usage.place) and place.until in awaited:
                waiter = step_lines.build_waiter(ready_at, attempt.run.job.leased_by, place.units)
                join = partial(attempt.services.storage.join_step_line, ticket=place.ticket)
                with attempt.run.engine():
                    attempt.write(join, place.limit, place.name, waiter)

    @contextmanager
    def waiting(self, parents: Sequence[str]) -> Iterator[None]:
        """Measure the wait of a call inside these steps."""
        with self._all_waits, ExitStack() as stack:
            for parent in parents:
                stack.enter_context(self._nested_waits.setdefault(parent, Stopwatch()))
            yield

    def get_waits_outside_s(self, step: str) -> float:
        """Return for how long only calls outside a step have waited, which must not extend its timeout."""
        nested = self._nested_waits.get(step)
        return self._all_waits.elapsed_s - (nested.elapsed_s if nested else 0.0)


class Throttle:
    """The rate limit of one call."""

    def __init__(
        self,
        attempt: Attempt,
        limit: StepLimit,
        call: str,
        parents: Sequence[str],
        wait_in_place: float | None,
    ) -> None:
        self._attempt, self._limit, self._call, self._parents = attempt, limit, call, parents
        self._services = attempt.services
        self._max_wait = timedelta(seconds=DEFAULT_WAIT_S if wait_in_place is None else wait_in_place)
        with attempt.calls.numbering_lock:
            attempt.throttles = attempt.throttles or Throttles(attempt.calls.history, attempt.run.job)
            self._throttles = attempt.throttles
            self._usage = self._throttles.usage[limit.identity]
            self._usage.calls.add(call)
        # The state of the current attempt.
        self._ticket = 0
        self._asked_at = self._services.clock.now()
        self._refusal: Refusal | None = None
        self._counted_at: datetime | None = None
        self._moved_at: datetime | None = None
        self._is_exempt = False

    def wait(self) -> None:
        """Return as soon as the step's function may start, or raise ``Throttled``."""
        with self._waiting(), self._usage.thread_lock:
            while not self._may_start():
                wait = self._advance()
                if wait and not wait.run():
                    self._park()

    async def wait_async(self) -> None:
        call = self._attempt.coordinator.call
        with self._waiting():
            async with self._usage.task_locks[asyncio.get_running_loop()]:
                while not self._may_start():
                    wait = await call(self._advance)
                    if wait and not await wait.run_async():
                        await call(self._park)

    def pause(self, delay: timedelta) -> None:
        """Hold back all callers of the limit. This blocks."""
        until = self._services.clock.now() + min(
            delay, max(MAX_PAUSE, *(quota.cycle for quota in self._limit.quotas))
        )
        with self._attempt.run.engine():
            self._add(self._limit.pause_bucket, to_ms(until), 1)

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        self._ticket = 0
        self._counted_at = self._moved_at = None
        self._is_exempt = False
        with self._attempt.run.timeout_paused(), self._throttles.waiting(self._parents):
            yield

    def _may_start(self) -> bool:
        if self._counted_at is None:
            return self._is_exempt
        return self._services.clock.now() - self._counted_at <= self._limit.max_start_delay

    def _advance(self) -> StepWait | None:
        """Get a unit that counts from now, or return the wait before the next try. This blocks."""
        self._attempt.calls.check_stop()
        with self._attempt.run.engine():
            if self._counted_at is not None:
                self._move_unit(self._counted_at)
                return None
            self._check_turn()
            place = self._usage.place
            if place and not self._must_stay():
                if place.retry_at > self._services.clock.now():
                    raise Throttled(place.until, place.retry_at)
                # Nothing can wake a job that is still running, so date its ticket from when it began to wait.
                self._usage.place, self._usage.has_turn = None, True
                self._usage.ticket = make_ticket(
                    self._attempt.run.job.id, self._usage.since or place.retry_at
                )
            self._refusal = self._attempt.write(self._take_unit)
        return None if self._refusal is None else self._plan_wait(self._refusal)

    def _check_turn(self) -> None:
        """Start a turn if this limit's line woke the job. This blocks."""
        usage = self._usage
        ticket, usage.unchecked_ticket = usage.unchecked_ticket, None
        if not ticket:
            return
        # A job that was due for longer than tickets are kept must get its turn too, or a slow queue would starve.
        may_be_pruned = self._services.clock.now() - get_ticket_time(ticket) > TICKET_RETENTION
        is_stored = partial(self._services.storage.has_step_ticket, self._limit, ticket)
        if may_be_pruned or self._attempt.steps.retry(is_stored):
            usage.has_turn, usage.ticket = True, ticket

    def _take_unit(self, *, now: datetime) -> Refusal | None:
        if not self._ticket:
            self._asked_at = now
            self._ticket = self._usage.ticket or self._make_ticket()
        # drain() skips waits in place, so it never comes back for their tickets.
        lifetime_s = (
            0 if self._services.skips_backoffs else get_ticket_lifetime_s(self._ticket, now + 2 * RENEWAL)
        )
        refusal = self._services.storage.take_step_unit(
            self._limit, self._ticket, lifetime_s=lifetime_s, now=now
        )
        if refusal is None:
            self._counted_at, self._moved_at = now, None
            self._usage.served += 1
            self._usage.ticket = self._usage.since = self._usage.until = None
        return refusal

    def _make_ticket(self) -> int:
        """Return a ticket that is ordered by priority if no job is parked, and otherwise by time."""
        job = self._attempt.run.job
        minutes = min(max(job.priority, -MAX_PRIORITY), MAX_PRIORITY) if self._usage.is_line_empty else 0
        return make_ticket(job.id, self._asked_at + timedelta(minutes=minutes))

    def _move_unit(self, counted_at: datetime) -> None:
        """Count the unit of a late start from now, so that it does not expire before the service's own count."""
        now = self._services.clock.now()
        # If a move has made the step late again, allow for the time that this one takes.
        lead = 2 * (now - self._moved_at) if self._moved_at else timedelta(0)
        old, new = self._limit.list_slices(counted_at), self._limit.list_slices(now + lead)
        moves = [
            ((*source, -1), (*target, 1)) for source, target in zip(old, new, strict=True) if source != target
        ]
        if moves:
            self._attempt.write(self._services.storage.debit_counters, list(chain(*moves)))
        shortest = timedelta(seconds=min(quota.period_s for quota in self._limit.quotas))
        may_be_reused = self._services.clock.now() - counted_at >= shortest
        if may_be_reused:  # The call must ask again, and would otherwise use two units of each quota.
            self._attempt.write(self._services.storage.debit_counters, [(*row, -1) for row in new])
        self._counted_at = None if may_be_reused else now + lead
        self._moved_at = now

    def _plan_wait(self, refusal: Refusal) -> StepWait | None:
        now, usage = self._services.clock.now(), self._usage
        until = refusal.find_room(self._limit, 1, now)
        # With many callers, those that have had their turn must be the first to park.
        is_in_turn = usage.has_turn and usage.served < self._count_turn_units()
        max_wait = 2 * self._max_wait if is_in_turn and refusal.ahead else self._max_wait
        is_woken = usage.ticket is not None
        is_early = is_woken and until - now <= LEAD and not self._services.skips_backoffs
        must_stay = is_early or self._must_stay()
        is_long_pause = refusal.paused_until > to_ms(now + max_wait) and not is_early
        is_long = until - now > max_wait or now - self._asked_at > 2 * self._max_wait
        if is_long_pause or (is_long and not must_stay):
            self._park()
        if self._services.skips_backoffs:
            self._is_exempt = True
            return None
        ticket = self._ticket
        if usage.ticket is not None and refusal.ahead:
            ticket = make_ticket(self._attempt.run.job.id, get_ticket_time(usage.ticket) - HEAD_START)
        elif not (is_woken or must_stay):
            if self._must_give_way(is_in_turn):
                self._park()
            ticket = self._make_ticket()
        if ticket != self._ticket:
            with self._attempt.run.engine():
                self._attempt.write(self._services.storage.drop_step_ticket, self._limit, self._ticket)
            self._ticket = ticket
            return None
        hold = Hold(can_park=not must_stay, served=usage.served, since=get_ticket_time(self._ticket))
        return StepWait(self._attempt, min(until, now + RENEWAL), hold)

    def _must_give_way(self, is_in_turn: bool) -> bool:
        """Return whether a job in the line comes before this one. This blocks."""
        with self._attempt.run.engine():
            first = self._attempt.steps.retry(partial(self._services.storage.list_first_waiters, self._limit))
        key_hash, queues = self._limit.key_hash, self._services.queues.paused_everywhere
        paused = {step_lines.get_queue_prefix(key_hash, queue) for queue in queues}
        first = [name for name in first if name[:QUEUE_END] not in paused]
        lane = self._get_lane()
        self._usage.is_line_empty = not first
        for name in first:
            if name[:QUEUE_END] == lane[:QUEUE_END]:
                comes_first = name[:PRIORITY_END] < lane[:PRIORITY_END]
            else:
                comes_first = self._usage.served >= self._limit.allowed
            if comes_first or not is_in_turn:
                return True
        return False

    def _get_lane(self) -> str:
        job = self._attempt.run.job
        limits = self._services.queues.get_limits(job.queue)
        partition = limits.partition if limits.fair else None
        tenant = partition.get_key(getattr(job, partition.column)) if partition else ""
        return step_lines.get_lane(self._limit.key_hash, job.queue, job.priority, tenant)

    def _must_stay(self) -> bool:
        """Return whether parking would repeat work, which might use up the limit again in every run."""
        is_in_limited_step = not self._usage.calls.isdisjoint(self._parents)
        return is_in_limited_step or self._attempt.steps.find_uncommitted() is not None

    def _count_turn_units(self) -> int:
        """Return the length of a turn: at most one period's calls if the job cannot wait a period in place."""
        calls = len(self._usage.calls)
        units = min(calls, math.isqrt(4 * calls))
        return units if self._limit.cycle <= self._max_wait else min(units, self._limit.allowed)

    def _park(self) -> NoReturn:
        """Leave the call. The job joins the line once its other tasks have stopped. This blocks."""
        assert self._refusal is not None
        usage, limit, now = self._usage, self._limit, self._services.clock.now()
        since = usage.since = usage.since or self._asked_at
        room_at = self._refusal.without_tickets().find_room(limit, 1, now)
        retry_at = max(room_at, now + RENEWAL)
        # A job that comes from a sleep or a signal may make only one call before its next wait.
        units = self._count_turn_units() if usage.served or usage.has_turn else 1
        with self._attempt.run.engine():
            if usage.until is None or usage.until <= retry_at:
                usage.until = from_ms(to_ms(self._find_fallback(now - since, retry_at, units)))
                self._record_place(since, usage.until)
        name = step_lines.get_waiter_name(self._get_lane(), since, self._attempt.run.job.id)
        usage.place = _Place(usage.until, retry_at, limit, name, units, self._ticket)
        usage.has_turn, usage.served, usage.ticket = False, 0, None
        raise Throttled(usage.until, retry_at)

    def _find_fallback(self, waited: timedelta, retry_at: datetime, units: int) -> datetime:
        limit, storage = self._limit, self._services.storage
        book = partial(
            storage.book_without_line, earliest=retry_at, length=limit.cycle * units / limit.allowed
        )
        booked = self._attempt.write(book, limit, self._ticket, self._attempt.run.job.id)
        return booked or retry_at + (FIRST_FALLBACK if waited < FIRST_FALLBACK else LATER_FALLBACK)

    def _record_place(self, since: datetime, until: datetime) -> None:
        steps, number = self._attempt.steps, 1
        while f"{THROTTLED}{self._call}:{number}" in steps.history.steps:
            number += 1
        # A worker of 1.2 reads all but "since", and books a new turn because it does not know the booking.
        place = {
            "rate": self._limit.name,
            "booking": self._limit.identity,
            "call": self._call,
            "ticket": None,
            "since": to_ms(since),
            "until": to_ms(until),
        }
        steps.record(f"{THROTTLED}{self._call}:{number}", place)

    def _add(self, bucket: str, window: int, amount: int) -> None:
        self._attempt.write(self._services.storage.debit_counters, [(bucket, window, amount)])
