"""The state that the rate-limited calls of one run share. See ``limits.throttling``."""

import asyncio
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum, auto
from functools import partial

from django_belay.engine.durable.history.index import History
from django_belay.engine.durable.suspension import Wait
from django_belay.engine.metrics.stopwatch import Stopwatch
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import Park, Snooze
from django_belay.records import step_lines
from django_belay.records.reserved import FAILED, THROTTLED
from django_belay.records.slices import from_ms
from django_belay.records.step_history import read_value
from django_belay.records.step_limits import StepLimit


class Stage(Enum):
    """A run's precedence over the other callers of a limit. A call that tries to park returns the run to ``NEW``."""

    #: It has no precedence.
    NEW = auto()
    #: An earlier run parked for the limit. The next call finds out whether it is ``WOKEN`` or, if not, ``NEW``.
    RESUMED = auto()
    #: It is the job's turn, so its next call goes first. It is then ``GRANTED``.
    WOKEN = auto()
    #: It may wait in place for the rest of its grant, although other jobs are parked.
    GRANTED = auto()


@dataclass(slots=True, kw_only=True)
class PendingPark:
    """A call's request to park, which the run's later calls share.

    The job joins the line once its other tasks have stopped. If they keep it running, its calls ask again as ``WOKEN``.

    Attributes:
        name: The name of the job's waiter.
        units: The calls that the job may make when it is woken.
        amount: The call's estimate, in the limit's unit.
        until: When the job resumes if nothing wakes it.
        room_at: When the limit should have room.
        began_at: When the first call tried to park.
        was_asked: Whether the worker asked the job to park.
        looked_at: When the run last looked for parked jobs.
        retry_at: When its calls ask again, once that has been decided.
    """

    limit: StepLimit
    name: str
    units: int
    amount: int
    ticket: int
    until: datetime
    began_at: datetime
    room_at: datetime
    was_asked: bool
    looked_at: datetime
    retry_at: datetime | None = None


@dataclass(eq=False)
class Usage:
    """One run's use of a limit and key.

    Attributes:
        calls: The names of the calls, including replayed ones.
        waiting: Those that are waiting in place or for a lock.
        served: The units taken since the run began or last tried to park.
        since: When the job first parked for its next unit, which gives it its place in the line.
        wake_ticket: The ticket with which the job was woken, or 0 once its parallel calls have had their turn.
        until: The time to resume that was last recorded for that wait.
        pending_park: Set from when a call tries to park until the calls ask again.
        has_called: Whether the run has taken a unit.
        front: The parked jobs that were next when the run last looked.
    """

    stage: Stage = Stage.NEW
    calls: set[str] = field(default_factory=set)
    waiting: set[str] = field(default_factory=set)
    served: int = 0
    since: datetime | None = None
    wake_ticket: int = 0
    until: datetime | None = None
    pending_park: PendingPark | None = None
    has_called: bool = False
    front: Sequence[step_lines.WaiterName] | None = None

    @property
    def has_grant(self) -> bool:
        return self.stage in (Stage.WOKEN, Stage.GRANTED)

    def note_unit(self, limit: StepLimit) -> None:
        # The turn ends with the last waiting call, or after one period's units.
        if len(self.waiting) <= 1 or self.served + 1 >= limit.allowed:
            self.wake_ticket = 0
        self.served += 1
        self.has_called = True
        self.since = self.until = None
        if self.stage is Stage.WOKEN:
            self.stage = Stage.GRANTED

    def begin_park(self, park: PendingPark) -> None:
        self.stage, self.pending_park, self.served, self.wake_ticket = Stage.NEW, park, 0, 0

    def cancel_park(self) -> None:
        self.stage, self.pending_park = Stage.WOKEN, None


@dataclass(slots=True)
class Holder:
    """A running call, the name of its holds and the identities of their limits. See ``limits.units``."""

    hold: str
    limits: set[str]
    borrowers: dict[str, str] = field(default_factory=dict)

    def lend(self, limit: str, call: str) -> bool:
        """Lend a running unit to a nested call, unless another has it. Any thread may ask."""
        return self.borrowers.setdefault(limit, call) == call


class Throttles:
    """The limits that a run uses.

    Attributes:
        usage: The use of each limit, by its ``identity``.
        holders: The running calls that have holds, by name.
        thread_locks, task_locks: They let one call wait for the same limits at a time, however many tasks the job has.
        is_woken: Whether a line has woken the job for this run.
    """

    def __init__(self, history: History) -> None:
        self.usage: defaultdict[str, Usage] = defaultdict(Usage)
        self.holders: dict[str, Holder] = {}
        self.thread_locks: dict[object, threading.Lock] = {}
        self.task_locks: dict[object, asyncio.Lock] = {}
        self.is_woken = False
        self._all_waits = Stopwatch()
        self._nested_waits: dict[str, Stopwatch] = {}
        records = [
            read_value(step) for step in list(history.steps.values()) if step.name.startswith(THROTTLED)
        ]
        last = {record["call"]: record for record in records}
        for record in records:
            is_open = history.steps.keys().isdisjoint((record["call"], FAILED + record["call"]))
            # The records of 1.2 have no "since". Its jobs start anew at the time that they booked.
            if is_open and "since" in record:
                since, until = from_ms(record["since"]), from_ms(record["until"])
                usage = self.usage[record["booking"]] = Usage(Stage.RESUMED, since=since)
                if record is last[record["call"]]:  # Otherwise the call has since waited for another limit.
                    usage.until = until

    def join_lines(
        self,
        error: BaseException,
        parked_on: Sequence[Wait[object]],
        run: Run,
        services: Services,
        write: Callable[..., object],
    ) -> None:
        """If ``error`` parks the job, join the line of each limit that it waits for. This blocks.

        Unless a line woke this job, its slot then goes to the first due job that isn't woken. See ``held_slots``.
        """
        if not isinstance(error, Park | Snooze):
            return
        job, ready_at = run.job, error.until if isinstance(error, Snooze) else error.deadline
        # A call that has lost a race no longer waits.
        awaited = {ready_at, *(wait.deadline for wait in parked_on)}
        for usage in list(self.usage.values()):
            if ready_at and (park := usage.pending_park) and park.until in awaited:
                must_alternate = usage.has_called and _has_too_many_keys(run, services, park.limit)
                place = None if must_alternate else job.ready_at or job.inserted_at
                waiter = step_lines.build_waiter(
                    ready_at, job.leased_by, park.units, place, amount=park.amount
                )
                join = partial(services.storage.join_step_line, ticket=park.ticket)
                with run.engine():
                    write(join, park.limit, park.name, waiter)
                    if not (self.is_woken or services.skips_backoffs):  # drain() has no slots.
                        write(services.storage.advance_unwoken_job, job.queue)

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


def _has_too_many_keys(run: Run, services: Services, limit: StepLimit) -> bool:
    """Count a limit's key as busy, and return whether the job's queue has fewer slots in this process than busy keys.

    A key is busy for a period after a job has parked for it. If the jobs of too many keys kept their places, the
    first would fill the slots and never let the others start.
    """
    if not limit.is_per_key:
        return False
    queue, now = run.job.queue, services.clock.now()
    served = services.queues.served.get(queue)
    slots = min(served.limit, served.limits.queue_limit or served.limit) if served else 0
    slots = min(slots, services.options.concurrency)
    with run.engine():
        return not services.held_slots.has_slot_for_key(
            queue, limit.identity, slots=slots, until=now + limit.cycle, now=now
        )
