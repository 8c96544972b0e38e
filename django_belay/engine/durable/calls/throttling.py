"""Make each attempt of a ``@step(rate=...)`` call wait for a unit of its limit.

``records.step_limits`` and ``records.step_lines`` describe the stored state. For example, 1,000 imports start under
a limit of 10 a second:

1. The first ten calls find room, and cost one round trip each.
2. The next ones leave a ticket and wait in place. Each later call takes a new ticket, so their jobs alternate.
3. If the wait is long, or another job needs the slot, the job parks and joins the limit's line. While the line has
   a job that could run, the other jobs that find no room join it too.
4. Just before there is room, a supervisor wakes the next jobs and gives them tickets. Each then has a *grant*: it may
   wait in place for some further calls, unless a job with a higher priority is in the line. A grant grows with the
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
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.engine.durable.calls.step_waits import StepWait
from django_belay.engine.durable.history.index import History
from django_belay.engine.held_slots import Hold
from django_belay.engine.recount import Recount, is_late_start
from django_belay.engine.stopwatch import Stopwatch
from django_belay.exceptions import Interrupt, Park, Snooze
from django_belay.records import step_lines
from django_belay.records.reserved import FAILED, IN_LINE, THROTTLED
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_history import read_value
from django_belay.records.step_limits import (
    Refusal,
    StepLimit,
    get_ticket_lifetime_s,
    get_ticket_time,
    make_ticket,
)
from django_belay.records.step_lines import LEAD, PRIORITY_END, QUEUE_END, is_same_time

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
        has_grant: Whether the job was woken before taking those.
        ticket: The ticket for the first call of the grant.
        may_be_woken: Whether the job resumed at another time than its fallback, and has yet to find out why.
        since: When the job first parked for its next unit, which gives it its place in the line.
        until: The fallback that was last recorded for that wait.
        place: Set when a call is left to park. The job's other tasks do not ask before its ``retry_at``.
        is_line_empty: Whether no job was in the line when the run last looked.
    """

    calls: set[str] = field(default_factory=set)
    served: int = 0
    has_grant: bool = False
    ticket: int | None = None
    may_be_woken: bool = False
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
                usage.may_be_woken = job.ready_at != usage.until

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
        self._services, self._rates = attempt.services, [quota.rate for quota in limit.quotas]
        self._max_wait = timedelta(seconds=DEFAULT_WAIT_S if wait_in_place is None else wait_in_place)
        with attempt.calls.numbering_lock:
            attempt.throttles = attempt.throttles or Throttles(attempt.calls.history, attempt.run.job)
            self._throttles = attempt.throttles
            self._usage = self._throttles.usage[limit.identity]
            self._usage.calls.add(call)
        # The state of the current attempt.
        self._ticket = self._replaced_ticket = 0
        self._asked_at = self._services.clock.now()
        self._refusal: Refusal | None = None
        self._counted_at: datetime | None = None
        self._recount: Recount | None = None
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
        self._ticket = self._replaced_ticket = 0
        self._counted_at = self._recount = None
        self._is_exempt = False
        with self._attempt.run.timeout_paused(), self._throttles.waiting(self._parents):
            yield

    def _may_start(self) -> bool:
        if self._counted_at is None:
            return self._is_exempt
        return not is_late_start(self._counted_at, self._rates, self._services.clock.now())

    def _advance(self) -> StepWait | None:
        """Get a unit that counts from now, or return the wait before the next try. This blocks."""
        self._attempt.calls.check_stop()
        with self._attempt.run.engine():
            if self._counted_at is not None:
                self._move_unit(self._counted_at)
                return None
            self._check_woken()
            place = self._usage.place
            if place and not self._must_stay():
                if place.retry_at > self._services.clock.now():
                    raise Throttled(place.until, place.retry_at)
                # Nothing can wake a job that is still running, so date its ticket from when it began to wait.
                self._usage.place, self._usage.has_grant = None, True
                self._usage.ticket = make_ticket(
                    self._attempt.run.job.id, self._usage.since or place.retry_at
                )
            self._refusal = self._attempt.write(self._take_unit)
        return None if self._refusal is None else self._plan_wait(self._refusal)

    def _check_woken(self) -> None:
        """Start a grant if this limit's line woke the job, which may instead have been rescheduled or retried."""
        usage, job, storage = self._usage, self._attempt.run.job, self._services.storage
        if not usage.may_be_woken:
            return
        usage.may_be_woken = False
        signal = self._attempt.steps.retry(partial(storage.find_signal, [job_scope(job.id)], IN_LINE))
        notice: Any = signal.payload if signal else {}
        if notice.get("woken_by") == self._limit.identity and is_same_time(job.ready_at, notice["until"]):
            usage.has_grant, usage.ticket = True, make_ticket(job.id, from_ms(notice["until"]))
            if notice.get("late_at", math.inf) <= to_ms(self._services.clock.now()):
                self._attempt.write(storage.make_step_line_due, self._limit)

    def _take_unit(self, *, now: datetime) -> Refusal | None:
        if not self._ticket:
            self._asked_at = now
            self._ticket = self._usage.ticket or self._make_ticket()
        # drain() skips waits in place, so it never comes back for their tickets.
        lifetime_s = (
            0 if self._services.skips_backoffs else get_ticket_lifetime_s(self._ticket, now + 2 * RENEWAL)
        )
        refusal = self._services.storage.take_step_unit(
            self._limit, self._ticket, lifetime_s=lifetime_s, replaces=self._replaced_ticket, now=now
        )
        self._replaced_ticket = 0
        if refusal is None:
            self._counted_at, self._recount = now, None
            self._usage.served += 1
            self._usage.ticket = self._usage.since = self._usage.until = None
        return refusal

    def _make_ticket(self) -> int:
        """Return a ticket that is ordered by priority if no job is parked, and otherwise by time."""
        job = self._attempt.run.job
        minutes = min(max(job.priority, -MAX_PRIORITY), MAX_PRIORITY) if self._usage.is_line_empty else 0
        return make_ticket(job.id, self._asked_at + timedelta(minutes=minutes))

    def _move_unit(self, counted_at: datetime) -> None:
        """Count the unit of a late start from now, or give it back if another call may have used it. This blocks."""
        clock, debit = self._services.clock, self._services.storage.debit_counters
        recount = self._recount = Recount(self._rates, clock.now(), self._recount)
        recount.move(1, counted_at, self._limit.list_slices)
        if debits := recount.list_debits():
            self._attempt.write(debit, debits)
        self._counted_at = recount.counted_at
        if clock.now() >= recount.expires_at:
            self._attempt.write(debit, [(*row, -1) for row in self._limit.list_slices(recount.counted_at)])
            self._counted_at = None

    def _plan_wait(self, refusal: Refusal) -> StepWait | None:
        """Park, or return the wait in place. Return ``None`` to continue at once."""
        now = self._services.clock.now()
        until = refusal.find_room(self._limit, 1, now)
        is_woken = self._usage.ticket is not None
        is_early = is_woken and until - now <= LEAD and not self._services.skips_backoffs
        must_stay = is_early or self._must_stay()
        if not is_early and self._is_long(refusal, until, now, must_stay=must_stay):
            self._park()
        if self._services.skips_backoffs:
            self._is_exempt = True
            return None
        if not (is_woken or must_stay) and self._must_give_way():
            self._park()
        ticket = self._choose_ticket(refusal, must_stay=must_stay)
        if ticket != self._ticket:
            self._replaced_ticket, self._ticket = self._ticket, ticket
            return None
        hold = Hold(can_park=not must_stay, served=self._usage.served, since=get_ticket_time(self._ticket))
        return StepWait(self._attempt, min(until, now + RENEWAL), hold)

    def _is_long(self, refusal: Refusal, until: datetime, now: datetime, *, must_stay: bool) -> bool:
        """Return whether a wait is too long to spend in place. For a call that must stay, only a pause can be."""
        # With many callers, those that have used their grant must be the first to park.
        max_wait = 2 * self._max_wait if refusal.ahead and self._is_in_grant() else self._max_wait
        if must_stay:
            return refusal.paused_until > to_ms(now + max_wait)
        return until - now > max_wait or now - self._asked_at > 2 * self._max_wait

    def _choose_ticket(self, refusal: Refusal, *, must_stay: bool) -> int:
        if (woken := self._usage.ticket) is None:
            return self._ticket if must_stay else self._make_ticket()
        ahead = make_ticket(self._attempt.run.job.id, get_ticket_time(woken) - HEAD_START)
        return ahead if refusal.ahead else self._ticket

    def _must_give_way(self) -> bool:
        """Return whether a job in the line comes before this one. This blocks."""
        with self._attempt.run.engine():
            first = self._attempt.steps.retry(partial(self._services.storage.list_first_waiters, self._limit))
        key_hash, queues = self._limit.key_hash, self._services.queues.paused_everywhere
        paused = {step_lines.get_queue_prefix(key_hash, queue) for queue in queues}
        first = [name for name in first if name[:QUEUE_END] not in paused]
        group = self._get_group()
        self._usage.is_line_empty = not first
        for name in first:
            if name[:QUEUE_END] == group[:QUEUE_END]:
                comes_first = name[:PRIORITY_END] < group[:PRIORITY_END]
            else:
                comes_first = self._usage.served >= self._limit.allowed
            if comes_first or not self._is_in_grant():
                return True
        return False

    def _get_group(self) -> str:
        """Return the job's group in the line. One that was woken in vain, as by a pause, keeps its tenant's turn."""
        job = self._attempt.run.job
        partition = self._services.queues.get_limits(job.queue).partition
        tenant = partition.get_key(getattr(job, partition.column)) if partition else ""
        was_woken = self._usage.ticket is not None
        return step_lines.get_group(
            self._limit.key_hash, job.queue, job.priority, tenant, was_woken=was_woken
        )

    def _is_in_grant(self) -> bool:
        return self._usage.has_grant and self._usage.served < self._count_grant_units()

    def _must_stay(self) -> bool:
        """Return whether parking would repeat work, which might use up the limit again in every run."""
        is_in_limited_step = not self._usage.calls.isdisjoint(self._parents)
        return is_in_limited_step or self._attempt.steps.find_uncommitted() is not None

    def _count_grant_units(self) -> int:
        """Return the calls in a grant: at most one period's calls if the job cannot wait a period in place."""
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
        units = self._count_grant_units() if usage.served or usage.has_grant else 1
        with self._attempt.run.engine():
            if usage.until is None or usage.until <= retry_at:
                usage.until = from_ms(to_ms(self._find_fallback(now - since, retry_at, units)))
                self._record_place(since, usage.until)
        name = step_lines.get_waiter_name(self._get_group(), since, self._attempt.run.job.id)
        usage.place = _Place(usage.until, retry_at, limit, name, units, self._ticket)
        usage.has_grant, usage.served, usage.ticket = False, 0, None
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
        # A worker of 1.2 reads all but "since", and books a new time because it does not know the booking.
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
