"""Make each attempt of a ``@step(rate=...)`` call wait until its limits have room.

``records.step_limits`` and ``records.step_lines`` describe the stored state, ``limit_usage`` that of a run, and
``units`` what a call takes. ``limit_choice`` has the rules for parking.

For example, 1,000 imports start under a limit of 10 a second:

1. The first ten calls find room, and cost one round trip each.
2. The next ones leave a ticket and wait in place. Each later call takes a new ticket, so their jobs alternate.
3. If the wait is long, or another job needs the slot, the job parks and joins the limit's line. While the line has
   a job that could run, the other jobs that find no room join it too.
4. Just before there is room, a supervisor wakes the next jobs and gives them tickets. Each then has a *grant*: it may
   wait in place for some further calls, unless a job with a higher priority is in the line. A grant grows with the
   job's history, which makes replays rarer as they become more expensive.

A parked job's ``ready_at`` matters only if nothing wakes it. It then asks again, and keeps its place in the line.
"""

import asyncio
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import Any, NoReturn

from django_belay.contract.names import job_scope
from django_belay.engine.caller.step_definition import CostOption
from django_belay.engine.durable.calls.limit_usage import PendingPark, Stage, Throttles, Usage
from django_belay.engine.durable.concurrency.activity import GRACE_S
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.limits.limit_choice import Choice, Situation, choose
from django_belay.engine.durable.limits.units import Demand, Units
from django_belay.engine.durable.waits.step_waits import StepWait
from django_belay.engine.waiting.held_slots import Hold
from django_belay.exceptions import Interrupt
from django_belay.records import step_lines
from django_belay.records.quotas import Quota
from django_belay.records.reserved import IN_LINE, THROTTLED
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_limits import (
    RENEWAL,
    Refusal,
    StepLimit,
    get_ticket_lifetime_s,
    get_ticket_time,
    make_ticket,
)
from django_belay.records.step_lines import LEAD, SEARCH_INTERVAL, WaiterName, WakeUp

#: The longest wait in place for a step that doesn't set ``wait_in_place``.
DEFAULT_WAIT_S = 5.0
#: If nothing wakes a job that is behind others, it asks again this long after the limit has room. After that it waits
#: much longer, so that the jobs of a long backlog run no more often than those of a short one.
FIRST_FALLBACK, LATER_FALLBACK = timedelta(minutes=45), timedelta(days=1)
#: While nobody is parked, each level of priority up to this many moves a ticket by a minute.
MAX_PRIORITY = 1_000
#: When a woken job starts, its ticket is backdated by this much. That is longer than any ticket from a line lasts.
HEAD_START = timedelta(minutes=1)
#: A call that waits for others to end asks again after this time, and as long again for each ticket ahead of it.
POLL = timedelta(milliseconds=50)
#: A pause is limited to this or the period, in case a header was misread.
MAX_PAUSE = timedelta(days=1)


class Throttled(Interrupt):
    """Raised inside a call that cannot wait for its rate limit in place.

    Attributes:
        until: When the job resumes if it parks and nothing wakes it.
        find_retry_time: Returns when the call asks again if other tasks keep the job running, once that is known.
    """

    def __init__(self, until: datetime, find_retry_time: Callable[[], datetime | None]) -> None:
        self.until, self.find_retry_time = until, find_retry_time


class Throttle:
    """The limits of one call. It waits for one at a time, which is the first that has refused it."""

    def __init__(
        self,
        job_run: DurableRun,
        demand: Demand,
        call: str,
        parents: Sequence[str],
        wait_in_place: float | None,
    ) -> None:
        self._job_run, self._demand, self._call, self._parents = job_run, demand, call, parents
        self._services, self._job = job_run.services, job_run.run.job
        self._max_wait = timedelta(seconds=DEFAULT_WAIT_S if wait_in_place is None else wait_in_place)
        with job_run.calls.creation_lock:
            job_run.throttles = job_run.throttles or Throttles(job_run.calls.history)
            self._throttles = job_run.throttles
            self._usages = {limit: self._throttles.usage[limit.identity] for limit in demand.keys}
            for usage in self._usages.values():
                usage.calls.add(call)
        if caps := [(key, limit.cap) for limit, key in demand.keys.items() if limit.cap]:
            job_run.steps.caps[call] = caps
        #: The limit that a ``RetryAfter`` pauses.
        self.pausable = next((limit for limit in demand.keys if not limit.cap), None)
        # The state of the current attempt.
        self._limit = self.pausable or next(iter(demand.keys))
        self._ticket = self._replaced_ticket = 0
        self._asked_at = self._services.clock.now()
        self._refusal: Refusal | None = None
        self._current_units: Units | None = None

    @property
    def _usage(self) -> Usage:
        return self._usages[self._limit]

    @property
    def _units(self) -> Units:
        assert self._current_units is not None
        return self._current_units

    @property
    def must_settle(self) -> bool:
        return self._current_units is not None and self._current_units.must_settle

    def wait(self) -> None:
        """Return as soon as the step's function may start, or raise ``Throttled``."""
        with self._waiting() as key, self._throttles.thread_locks.setdefault(key, threading.Lock()):
            while not self._may_start():
                wait = self._advance()
                if wait and not wait.run():
                    self._park(was_asked=True)

    async def wait_async(self) -> None:
        call = self._job_run.coordinator.call
        with self._waiting() as key:
            async with self._throttles.task_locks.setdefault(
                (key, asyncio.get_running_loop()), asyncio.Lock()
            ):
                while not self._may_start():
                    wait = await call(self._advance)
                    if wait and not await wait.run_async():
                        await call(partial(self._park, was_asked=True))

    def watch_cost(self, cost: CostOption) -> CostOption:
        """Return a ``cost`` option that also corrects the current attempt's estimate."""
        return partial(self._units.note_cost, cost) if cost is not None and self.must_settle else cost

    def settle(self) -> None:
        """End an attempt that ``must_settle``. This blocks."""
        self._units.end()

    def pause(self, delay: timedelta) -> None:
        """Hold back all callers of the ``pausable`` limit. This blocks."""
        limit = self.pausable
        assert limit is not None
        until = self._services.clock.now() + min(delay, max(MAX_PAUSE, *map(limit.get_cycle, limit.quotas)))
        with self._job_run.run.engine():
            self._job_run.write(
                self._services.storage.debit_counters, [(limit.pause_bucket, to_ms(until), 1)]
            )

    @contextmanager
    def _waiting(self) -> Iterator[object]:
        """Begin an attempt, and yield the key of its lock. A call must not wait behind one that waits for its step."""
        self._ticket = self._replaced_ticket = 0
        self._current_units = Units(self._job_run, self._throttles, self._demand, self._call, self._parents)
        try:
            for usage in self._usages.values():
                usage.waiting.add(self._call)
            with self._job_run.run.timeout_paused(), self._throttles.waiting(self._parents):
                yield *self._usages, *self._units.call.enclosing
        finally:
            for usage in self._usages.values():
                usage.waiting.discard(self._call)

    # Taking a unit.

    def _may_start(self) -> bool:
        return self._units.counted_at is not None and not self._units.is_late

    def _advance(self) -> StepWait | None:
        """Get units that count from now, or return the wait before the next try. This blocks."""
        self._job_run.calls.check_stop()
        with self._job_run.run.engine():
            if self._units.counted_at is not None:
                self._units.move()
                return None
            self._find_turn()
            turns = [
                usage for usage in self._usages.values() if usage.stage is Stage.WOKEN and usage.wake_ticket
            ]
            self._refusal = self._job_run.write(self._take_unit)
            for limit in self._usages if self._refusal is None and self._services.queues.weights else ():
                if not limit.cap and self._usages[limit] not in turns:
                    self._count_share(limit)
        return None if self._refusal is None else self._plan_wait(self._refusal)

    def _find_turn(self) -> None:
        """Turn to the limit that has woken the job, if any. The turn at a cap doesn't count at other limits."""
        current = self._limit
        for limit, usage in self._usages.items():
            self._limit = limit
            if usage.stage is Stage.RESUMED:
                self._read_wake_up()
            elif usage.pending_park and limit in self._units.limits and not self._must_stay():
                self._share_park(usage.pending_park)
            if usage.stage is Stage.WOKEN and not (self._ticket or limit.cap):
                current = self._limit
        self._limit = current

    def _count_share(self, limit: StepLimit) -> None:
        """Have the line charge the job's queue for a call that it didn't wake the job for."""
        queue = step_lines.get_queue_prefix(limit.key_hash, self._job.queue)
        counter = step_lines.get_share_counter(limit.name, queue, self._services.clock.now())
        size = step_lines.get_call_size(limit, limit.get_amount(self._units.call))
        self._job_run.write(self._services.storage.debit_counters, [(*counter, size)])

    def _read_wake_up(self) -> None:
        """Find out whether this limit's line woke the job, which may instead have been rescheduled or retried."""
        storage = self._services.storage
        signal: Any = self._job_run.steps.retry(
            partial(storage.find_signal, [job_scope(self._job.id)], IN_LINE)
        )
        wake_up = WakeUp.read(self._job, signal.payload) if signal else None
        if wake_up is None or wake_up.woken_by != self._limit.identity:
            self._usage.stage = Stage.NEW
            return
        self._usage.stage, self._replaced_ticket = Stage.WOKEN, wake_up.ticket
        self._usage.wake_ticket, self._throttles.is_woken = wake_up.ticket, True
        self._services.held_slots.note_woken(self._job_run.run)
        if wake_up.late_at is not None and wake_up.late_at <= to_ms(self._services.clock.now()):
            self._job_run.write(storage.make_step_line_due, self._limit)

    def _share_park(self, park: PendingPark) -> None:
        """Park like the earlier call, unless it is time to ask again. No line can wake a job that is running."""
        if park.retry_at is None or park.retry_at > self._services.clock.now():
            self._raise_throttled(park)
        self._usage.cancel_park()

    def _take_unit(self, *, now: datetime) -> Refusal | None:
        if not self._ticket:
            self._asked_at = now
            self._ticket = self._make_ticket()
        # drain() skips waits in place, so it never comes back for their tickets.
        lifetime_s = (
            0 if self._services.skips_backoffs else get_ticket_lifetime_s(self._ticket, now + 2 * RENEWAL)
        )
        has_turn = not any(limit.has_amounts for limit in self._usages) or self._has_turn()
        refusal = self._units.take(
            self._ticket, lifetime_s=lifetime_s, replaces=self._replaced_ticket, has_turn=has_turn, now=now
        )
        self._replaced_ticket = 0
        for limit, usage in self._usages.items():
            if refusal is None:
                usage.note_unit(limit)
            elif refusal.name == limit.name:
                self._limit = limit
        return refusal

    def _has_turn(self) -> bool:
        """Return whether the call may pass the estimates at the front of a line, where it has waited or can't wait."""
        has_waited = self._usage.stage is Stage.WOKEN or self._is_in_grant()
        return (has_waited and not self._limit.cap) or self._must_stay()

    def _make_ticket(self) -> int:
        """Return a ticket that is ordered by priority and weight if no job is parked, and otherwise by time.

        A call that heavier queues keep waiting soon parks, and the line then gives each queue its share.

        A woken job's first call backdates its ticket. Jobs that have started thus keep their order, and no unit stays
        idle for a woken job that has yet to start. Its parallel calls use the ticket as the line gave it, so they
        precede the jobs that were woken later, which may have no slot.
        """
        usage = self._usage
        if self._units.enclosing:  # The other callers may be waiting for its step to end.
            return make_ticket(self._job.id, self._asked_at - 2 * HEAD_START)
        if self._limit.cap:
            return make_ticket(self._job.id, self._asked_at)
        if usage.stage is Stage.WOKEN:
            since = get_ticket_time(usage.wake_ticket) - HEAD_START if usage.wake_ticket else usage.since
            return make_ticket(self._job.id, since or self._asked_at)
        if usage.wake_ticket:
            return usage.wake_ticket
        weights = self._services.queues.weights
        heavier = {weight for weight in weights.values() if weight > weights.get(self._job.queue, 1)}
        rank = min(max(self._job.priority, -MAX_PRIORITY), MAX_PRIORITY)
        rank += 0 if self._is_in_grant() else len(heavier)
        minutes = rank if usage.front == [] else 0
        return make_ticket(self._job.id, self._asked_at + timedelta(minutes=minutes))

    # Waiting in place.

    def _plan_wait(self, refusal: Refusal) -> StepWait | None:
        """Park, or return the wait in place. Return ``None`` to continue at once."""
        usage, skips_waits = self._usage, self._services.skips_backoffs
        is_woken, must_stay = usage.stage is Stage.WOKEN, self._must_stay()
        if not (is_woken or must_stay):
            usage.front = self._read_front()
        now, is_held = self._services.clock.now(), refusal.is_held(self._limit)
        amount = self._limit.get_amount(self._units.call)
        # drain() can't skip a cap or another call. Only the job's own calls can end while it waits.
        is_skipped = skips_waits and not (is_held or self._limit.cap)
        situation = Situation(
            limit=self._limit,
            refusal=refusal,
            now=now,
            asked_at=self._asked_at,
            amount=amount,
            max_wait=timedelta(0) if skips_waits and not is_skipped else self._max_wait,
            must_stay=must_stay,
            is_woken=is_woken,
            is_in_grant=self._is_in_grant(),
            served=usage.served,
            own=WaiterName.parse(self._get_waiter_name(now)),
            # drain() wakes no job early, and lets a call skip a short wait whoever is parked.
            front=() if skips_waits else usage.front or (),
            lead=timedelta(0) if skips_waits else LEAD,
        )
        choice = choose(situation)
        if choice is Choice.PARK:
            self._park(was_asked=False)
        if is_skipped:
            self._units.skip_wait(self._limit, refusal)
            return None
        if choice is Choice.WAIT and (ticket := self._make_ticket()) != self._ticket:
            self._replaced_ticket, self._ticket = self._ticket, ticket
            return None
        hold = Hold(
            can_park=choice is Choice.WAIT,
            served=usage.served,
            since=get_ticket_time(self._ticket),
            is_for_limit=True,
            is_working=self._has_other_running_steps(),
            has_turn=usage.served < self._count_grant_units(),
            is_behind=usage.has_grant and refusal.ahead > 0,
            is_woken=self._throttles.is_woken,
        )
        until = now + (SEARCH_INTERVAL if hold.is_working else RENEWAL)  # Those steps may soon finish.
        if is_held:
            until = min(until, now + POLL * (1 + refusal.ahead))
        if skips_waits:  # The clock may be frozen.
            self._asked_at -= until - now
        return StepWait(
            self._job_run, min(refusal.find_room(self._limit, 1, now, amount), until), hold, is_held
        )

    def _has_other_running_steps(self) -> bool:
        """Return whether a step is running that neither encloses this call nor waits for a limit."""
        waiting = [usage.waiting for usage in list(self._throttles.usage.values())]
        return bool(set(self._job_run.run.running_steps).difference(self._parents, *waiting))

    def _read_front(self) -> list[WaiterName]:
        """Return the next parked job of each queue that isn't paused. This blocks."""
        with self._job_run.run.engine():
            names = self._job_run.steps.retry(partial(self._services.storage.list_first_waiters, self._limit))
        key_hash, queues = self._limit.key_hash, self._services.queues.paused_everywhere
        paused = {step_lines.get_queue_prefix(key_hash, queue) for queue in queues}
        return [name for name in map(WaiterName.parse, names) if name.queue not in paused]

    def _must_stay(self) -> bool:
        is_in_limited_step = not self._usage.calls.isdisjoint(self._parents)
        return is_in_limited_step or self._job_run.steps.find_uncommitted() is not None

    def _is_in_grant(self) -> bool:
        return self._usage.has_grant and self._usage.served < self._count_grant_units()

    def _count_grant_units(self) -> int:
        """Return the calls in a grant: at most one period's calls if the job cannot wait a period in place."""
        calls = len(self._usage.calls)
        units = min(calls, math.isqrt(4 * calls))
        return units if self._limit.cycle <= self._max_wait else min(units, self._limit.allowed)

    # Parking.

    def _park(self, *, was_asked: bool) -> NoReturn:
        """Leave the call. The job joins the line once its other tasks have stopped. This blocks."""
        assert self._refusal is not None
        usage, now = self._usage, self._services.clock.now()
        is_next = usage.since is None and usage.front == []
        since = usage.since = usage.since or self._asked_at
        refusal = self._refusal if is_next else self._refusal.without_tickets()
        amount = self._limit.get_amount(self._units.call)
        room_at = refusal.find_room(self._limit, 1, now, amount)
        earliest = max(room_at, now + RENEWAL)
        # A job that comes from a sleep or a signal may make only one call before its next wait.
        units = self._count_grant_units() if usage.served or usage.has_grant else 1
        units = max(units, min(len(usage.waiting), self._limit.allowed))
        if self._limit.max_running:  # Calls that follow each other need only one running unit.
            units = 1
        with self._job_run.run.engine():
            if usage.until is None or usage.until <= earliest:
                fallback = FIRST_FALLBACK if now - since < FIRST_FALLBACK else LATER_FALLBACK
                until = earliest if is_next else earliest + fallback
                usage.until = from_ms(to_ms(until))
                self._record_wait(
                    since, usage.until, self._refusal.without_tickets().find_blocking(self._limit, amount)
                )
            if self._job_run.root.live_tasks:  # Joining the line would delete the ticket too late.
                self._job_run.write(self._services.storage.drop_step_ticket, self._limit, self._ticket)
        park = PendingPark(
            limit=self._limit,
            name=self._get_waiter_name(since),
            units=units,
            amount=amount,
            ticket=self._ticket,
            until=usage.until,
            began_at=now,
            room_at=room_at,
            was_asked=was_asked,
            looked_at=now,
        )
        usage.begin_park(park)
        self._raise_throttled(park)

    def _raise_throttled(self, park: PendingPark) -> NoReturn:
        raise Throttled(park.until, partial(self._find_retry_time, park))

    def _find_retry_time(self, park: PendingPark) -> datetime | None:
        """Return when the calls that tried to park ask again, or ``None`` if that is still undecided. This blocks.

        If they asked any sooner, a job with many tasks would never be idle for long enough to park.
        """
        now = self._services.clock.now()
        if park.retry_at is None and (delay := self._find_retry_delay(park, now)) is not None:
            park.retry_at = max(park.room_at, now + delay)
        return park.retry_at

    def _find_retry_delay(self, park: PendingPark, now: datetime) -> timedelta | None:
        """Return how much time the job gets to park, or ``None`` while another job needs its slot or units."""
        usage = self._usage
        if now - park.began_at > timedelta(seconds=GRACE_S / 2):
            return RENEWAL  # A running step may need one of the calls. Ask before the coordinator gives up on it.
        if usage.waiting:
            return None
        if park.was_asked:
            return RENEWAL if self._job_run.was_kept_busy() else None
        if usage.calls.isdisjoint(list(self._job_run.run.running_steps)):
            return RENEWAL
        if now - park.looked_at >= SEARCH_INTERVAL:
            usage.front, park.looked_at = self._read_front(), now
        # Its running calls keep it from parking, which matters only while another job is in the line.
        return None if usage.front else timedelta(0)

    def _get_waiter_name(self, since: datetime) -> str:
        """Return the job's name in the line. If it was woken but got no unit, it keeps its tenant's turn."""
        job, was_woken = self._job, self._usage.stage is Stage.WOKEN
        partition = self._services.queues.get_limits(job.queue).partition
        tenant = partition.get_key(getattr(job, partition.column)) if partition else ""
        group = step_lines.get_group(
            self._limit.key_hash, job.queue, job.priority, tenant, was_woken=was_woken
        )
        return step_lines.get_waiter_name(group, since, job.id)

    def _record_wait(self, since: datetime, until: datetime, quota: Quota | None) -> None:
        steps, number = self._job_run.steps, 1
        while f"{THROTTLED}{self._call}:{number}" in steps.history.steps:
            number += 1
        record = {
            "rate": self._limit.name,
            "booking": self._limit.identity,
            "call": self._call,
            "since": to_ms(since),
            "until": to_ms(until),
        }
        if quota:
            record["quota"] = quota.signature
        if self._limit.is_per_key and not steps.is_secret:
            record["key"] = self._demand.keys[self._limit].key
        steps.record(f"{THROTTLED}{self._call}:{number}", record)
