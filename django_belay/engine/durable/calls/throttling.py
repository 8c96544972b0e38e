"""Make each attempt of a ``@step(rate=...)`` call wait for a unit of its limit.

``records.step_limits`` describes the stored state. For example, 1,000 imports start under a limit of 10 a second:

1. The first ten calls find room, and cost one round trip each.
2. The next ones leave a ticket and wait in place. Each later call takes a new ticket, so their jobs alternate.
3. If the wait is long, or another job needs the slot, the job exchanges its ticket for a *turn* and parks until
   then. A turn is the time that the limit needs for some calls. It grows with the job's history, which makes
   replays rarer as they become more expensive, while a job that soon finishes wastes little of the limit.
4. The resumed job takes a ticket. If it has to park again before its first call, it keeps that ticket's number,
   and so comes before all later callers when it returns. After that call, it continues as in 2.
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
from typing import TYPE_CHECKING, NoReturn

from django_belay.contract.admission import MAX_COUNT
from django_belay.engine.durable.calls.step_waits import StepWait
from django_belay.engine.durable.history.index import History
from django_belay.engine.held_slots import Hold
from django_belay.engine.stopwatch import Stopwatch
from django_belay.exceptions import Interrupt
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

if TYPE_CHECKING:
    from django_belay.engine.durable.attempt import Attempt

#: The longest wait in place for a step that doesn't set ``wait_in_place``.
DEFAULT_WAIT_S = 5.0
#: A step that waits in place renews its ticket this often. A ticket that misses two renewals expires.
RENEWAL = timedelta(seconds=1)
#: A parked job's ticket outlasts its due time by the limit's period, but by no more than this.
MAX_LATENESS = timedelta(minutes=1)
#: A pause is limited to this or the period, in case a header was misread.
MAX_PAUSE = timedelta(days=1)


class Throttled(Interrupt):
    """Raised inside a call that cannot wait for its rate limit in place."""

    def __init__(self, until: datetime) -> None:
        self.until = until


@dataclass(eq=False)
class _Usage:
    """One run's use of a limit and key. The locks let one call wait at a time, however many tasks the job has.

    Attributes:
        calls: The names of the calls, including replayed ones.
        served: The units taken since the run began or last booked a turn.
        has_turn: Whether the job booked a turn before taking those.
        ticket: The ticket that the job kept when it parked.
        due_at: The time until which an earlier run parked. A job that resumes sooner asks once, and keeps its place.
        parked_until: The same for this run. Its other tasks do not ask before then.
    """

    calls: set[str] = field(default_factory=set)
    served: int = 0
    has_turn: bool = False
    ticket: int | None = None
    due_at: datetime | None = None
    parked_until: datetime | None = None
    thread_lock: threading.Lock = field(default_factory=threading.Lock)
    task_locks: defaultdict[object, asyncio.Lock] = field(default_factory=lambda: defaultdict(asyncio.Lock))


class Throttles:
    """The state that the rate-limited calls of one run share.

    Attributes:
        usage: The use of each limit, by its ``booking_name``.
    """

    def __init__(self, history: History) -> None:
        self.usage: defaultdict[str, _Usage] = defaultdict(_Usage)
        self._all_waits = Stopwatch()
        self._nested_waits: dict[str, Stopwatch] = {}
        records = [
            read_value(step) for step in list(history.steps.values()) if step.name.startswith(THROTTLED)
        ]
        for record in records:
            if history.steps.keys().isdisjoint((record["call"], FAILED + record["call"])):
                due_at = from_ms(record["until"])
                self.usage[record["booking"]] = _Usage(has_turn=True, ticket=record["ticket"], due_at=due_at)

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
        self._can_wait_a_period = limit.cycle <= self._max_wait
        with attempt.calls.numbering_lock:
            self._throttles = attempt.throttles = attempt.throttles or Throttles(attempt.calls.history)
            self._usage = self._throttles.usage[limit.booking_name]
            self._usage.calls.add(call)
        # The state of the current attempt.
        self._ticket = 0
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
            parked_until = self._usage.parked_until
            if parked_until and parked_until > self._services.clock.now() and not self._must_stay():
                raise Throttled(parked_until)
            self._refusal = self._attempt.write(self._take_unit)
        return None if self._refusal is None else self._plan_wait(self._refusal)

    def _take_unit(self, *, now: datetime) -> Refusal | None:
        self._ticket = self._ticket or self._usage.ticket or make_ticket(self._attempt.run.job.id, now)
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
            self._usage.ticket = self._usage.due_at = None
        return refusal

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
        must_stay = self._must_stay()
        is_long_pause = refusal.paused_until > to_ms(now + max_wait)
        if is_long_pause or (until - now > max_wait and not must_stay):
            self._park()
        if self._services.skips_backoffs:
            self._is_exempt = True
            return None
        hold = Hold(can_park=not must_stay, served=usage.served, since=get_ticket_time(self._ticket))
        return StepWait(self._attempt, min(until, now + RENEWAL), hold)

    def _must_stay(self) -> bool:
        """Return whether parking would repeat work, which might use up the limit again in every run."""
        is_in_limited_step = not self._usage.calls.isdisjoint(self._parents)
        return is_in_limited_step or self._attempt.steps.find_uncommitted() is not None

    def _count_turn_units(self) -> int:
        """Return the length of a turn. A job that cannot wait a whole period in place can use only one's units."""
        calls = len(self._usage.calls)
        units = min(calls, math.isqrt(4 * calls))
        return units if self._can_wait_a_period else min(units, self._limit.allowed)

    def _park(self) -> NoReturn:
        """Secure the job's place, and leave the call until it is due. This blocks."""
        assert self._refusal is not None
        usage, now = self._usage, self._services.clock.now()
        with self._attempt.run.engine():
            if usage.due_at and usage.due_at > now:
                until = usage.due_at
                self._leave_ticket(until)
            else:
                until = self._find_new_place(self._refusal)
                self._record_place(until)
            usage.parked_until = until
        raise Throttled(until)

    @property
    def _reserves_unit(self) -> bool:
        """Whether the parked job's ticket stays stored. That is a last resort, as a late job leaves its unit idle."""
        return self._usage.ticket is not None and not self._can_wait_a_period

    def _find_new_place(self, refusal: Refusal) -> datetime:
        if self._usage.has_turn and not self._usage.served:
            self._usage.ticket = self._ticket
        if not self._reserves_unit:
            return self._book_turn(self._ticket, refusal)
        until = refusal.find_room(self._limit, 1, self._services.clock.now())
        self._leave_ticket(until)
        return until

    def _leave_ticket(self, until: datetime) -> None:
        """Make the stored ticket last until the job has resumed, or else expire now."""
        extension = until - self._services.clock.now() + min(self._limit.cycle, MAX_LATENESS)
        seconds = int(extension.total_seconds()) if self._reserves_unit else -MAX_COUNT
        self._add(self._limit.ticket_bucket, self._ticket, seconds)

    def _record_place(self, until: datetime) -> None:
        steps, number = self._attempt.steps, 1
        while f"{THROTTLED}{self._call}:{number}" in steps.history.steps:
            number += 1
        place = {
            "rate": self._limit.name,
            "booking": self._limit.booking_name,
            "call": self._call,
            "ticket": self._usage.ticket,
            "until": to_ms(until),
        }
        steps.record(f"{THROTTLED}{self._call}:{number}", place)

    def _book_turn(self, ticket: int, refusal: Refusal) -> datetime:
        limit, usage = self._limit, self._usage
        # A job that comes from a sleep or a signal may make only one call before its next wait.
        units = self._count_turn_units() if usage.served or usage.has_turn else 1
        earliest = refusal.find_room(limit, min(units, limit.allowed), self._services.clock.now())
        book = partial(
            self._services.storage.book_turn, earliest=earliest, length=limit.cycle * units / limit.allowed
        )
        usage.has_turn, usage.served = True, 0
        return self._attempt.write(book, limit, ticket, self._attempt.run.job.id)

    def _add(self, bucket: str, window: int, amount: int) -> None:
        self._attempt.write(self._services.storage.debit_counters, [(bucket, window, amount)])
