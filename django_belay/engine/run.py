"""One execution of a claimed job. ``interruptible`` has the rules for interrupting it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Protocol

from django_belay.contract.encryption import Key, is_encrypted
from django_belay.contract.job import Job, Lease, Step
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import CANCEL_REQUESTED
from django_belay.engine.interruptible import Interruptible, Interruption
from django_belay.exceptions import Cancel, Fail, Snooze
from django_belay.records.cancel_requests import get_interruption, get_reason, is_automatic
from django_belay.records.deadlines import get_deadline
from django_belay.records.reserved import CANCEL_SIGNAL, CLEANUP
from django_belay.registry import JobDefinition

if TYPE_CHECKING:
    from django_belay.records.job_log import LogMessage
    from django_belay.storage.base import Storage


class Interrupted(Cancel):
    """The ``Cancel`` of ``cancel(interrupt=True)``. Python instantiates it in the thread that it was sent to."""

    def __init__(self, reason: str | None = None) -> None:
        run = None if reason else active_run()  # Only a copy is given its reason.
        super().__init__(reason or (run.cancel_reason if run else CANCEL_REQUESTED))
        if run:
            run.advance_cancel(CancelStage.RAISED)


class Decline(Snooze):
    """Snoozes a job that this worker cannot run, for another SDK or newer code to claim."""


class Halt(Fail):
    """Stops a job like ``ctx.fail()``, but is the engine's error and not the job's decision.

    Attributes:
        summary: What happened, without IDs or other data.
    """

    def __init__(self, reason: str, summary: str = "") -> None:  # A copy is made from ``args``.
        super().__init__(reason)
        self.summary = summary


class CancelStage(IntEnum):
    """How far a run is in handling its cancellation, which must not interrupt its own cleanup."""

    NONE = 0
    RAISED = 1  # The code has received the exception, and has the grace period to end.
    CLEANUP = 2  # Its handlers are making durable calls, and have no limit but the job's timeout.


class RunObserver:
    """Enforces a run's timeout. For an isolated job, it passes the run's changes on to the worker process.

    Attributes:
        on_revocation: Called in a task's process when the task may have been revoked. It must not block.
    """

    on_revocation: Callable[[], None] | None = None

    def note_paused(self, is_paused: bool) -> None:
        """Note that the timeout has been paused or resumed."""

    def note_cancel_stage(self, stage: CancelStage) -> None:
        """Note that ``Run.cancel_stage`` has advanced."""

    def note_undoable(self, steps: tuple[str, ...]) -> None:
        """Note that ``Run.undoable_steps`` has changed."""

    def note_expecting(self) -> None:
        """Note that ``Run.expects_result`` has been set."""

    def abandon(self, run: Run) -> None:
        """Give up a run whose code does not stop."""


class RunLog(Protocol):
    """Receives the messages that a process's runs log, for ``JOB_LOGS``."""

    def add(self, run: Run, message: LogMessage) -> None:
        """Keep a message without calling the storage. Any thread may call this."""

    def may_block(self, run: Run) -> bool:
        """Return whether ``close()`` may wait for the storage or an encryption key, even in a worker process."""

    def close(self, run: Run) -> None:
        """Have the run's remaining messages stored by the time that its ack is. This does not raise."""


current_run: ContextVar[Run | None] = ContextVar("belay_run", default=None)


def active_run() -> Run | None:
    """Return the unfinished run that the calling code belongs to, if any."""
    run = current_run.get()
    return run if run is not None and run.is_active else None


@dataclass(frozen=True, slots=True)
class KeyFunction:
    """A callable in ``ENCRYPTION_KEYS``. A run calls it once, so a step's record can't fail after the step's effect."""

    function: Callable[[], bytes]
    run: Run | None = field(default=None, repr=False)

    def __call__(self) -> bytes:
        run = self.run or current_run.get()
        if run is None:
            return self.function()
        loaded = run.loaded_keys = run.loaded_keys or {}
        if id(self.function) not in loaded:
            loaded[id(self.function)] = self.function()
        return loaded[id(self.function)]


def bind_keys(run: Run, keys: Sequence[Key]) -> list[Key]:
    """Return keys that belong to a run in any thread, even one without its context variables."""
    return [replace(key, run=run) if isinstance(key, KeyFunction) else key for key in keys]


def expect_result() -> None:
    """Note that the calling job may wait for another's result, so that the other is not held back behind it."""
    run = active_run()
    if run and not run.expects_result:
        with run.uninterrupted():
            run.expects_result = True
            if run.observer:
                run.observer.note_expecting()


class Run(Interruptible):
    """One execution of a claimed job, with its lease, its timeout and its cancellation.

    Attributes:
        claimed_at: The time of the claim, which equals the job's ``started_at`` on its first run.
        started_at: The monotonic time from which its timeout counts.
        charged_at: The time at which the rate limit counts the job's estimate.
        is_first: Whether this is the job's first run, in which case it has no recorded steps.
        prefetched_steps: The step history, if the worker has already read it.
        unrecorded_rules: The rules that the step history must state with its first record. See ``records/run_rules.py``.
        steps_with_timeout: The names of the steps with a timeout that the run has started.
        running_steps: The names of the steps whose functions are running, in the order in which they began.
        undoable_steps: Those of them that have an undo, until their results are recorded.
        spares_undos: Whether the run's cancellation is automatic, and so lets those steps finish.
        is_spared: Whether that cancellation ends the job even if it returns, because such a step or an overdue parent
            has seen it.
        deadline: The job's deadline, unless this is the one run that may follow it. See ``deadlines.py``.
        in_place_s: The total time for which the run has waited in place.
        log: What receives the run's messages, for as long as they are kept.
        log_buffer: Where ``log`` keeps them, from the first message on.
        loaded_keys: What each ``KeyFunction`` has returned.
        keeps_process: Whether an isolated job's process may run another job afterwards.
        expects_result: Whether the job may be waiting for another job's result. See ``expect_result()``.
        observer: What enforces the timeout, in a worker process or an isolated job's process.
    """

    __slots__ = (
        "_pauses",
        "_waited",
        "_was_waiting",
        "cancel_reason",
        "cancel_stage",
        "charged_at",
        "claimed_at",
        "deadline",
        "definition",
        "expects_result",
        "in_place_s",
        "is_first",
        "is_spared",
        "job",
        "keeps_process",
        "lease",
        "loaded_keys",
        "log",
        "log_buffer",
        "observer",
        "prefetched_steps",
        "running_steps",
        "spares_undos",
        "started_at",
        "steps_with_timeout",
        "undoable_steps",
        "unrecorded_rules",
    )

    def __init__(self, job: Job, definition: JobDefinition, *, claimed_at: datetime) -> None:
        super().__init__()
        self.job = job
        self.definition = definition
        self.lease = Lease.from_job(job)
        self.claimed_at = self.charged_at = claimed_at
        self.deadline = get_deadline(job.meta) if job.meta else None
        # Comparing started_at is normally enough. The other conditions cover frozen clocks in tests, where
        # two claims can have the same timestamp.
        self.is_first = (
            job.started_at == claimed_at
            and job.attempt == 1
            and not job.errors
            and not job.kind.startswith(CLEANUP)  # It continues another job's history.
            and (job.ready_at is None or job.ready_at < claimed_at)
            and (self.deadline is None or claimed_at < self.deadline)  # Only a resumed run is checked.
        )
        self.prefetched_steps: Sequence[Step] | None = None
        self.unrecorded_rules = ""
        self.steps_with_timeout: set[str] = set()
        self.running_steps: dict[str, None] = {}
        self.undoable_steps: tuple[str, ...] = ()
        self.spares_undos = self.is_spared = False
        self.in_place_s = 0.0
        self.log: RunLog | None = None
        self.log_buffer: Any = None
        self.loaded_keys: dict[int, bytes] | None = None
        self.keeps_process = self.expects_result = self._was_waiting = False
        self.observer: RunObserver | None = None
        # The duration of completed waits, and the start of the current one.
        self._waited: tuple[float, float | None] = (0.0, None)
        self._pauses = 0
        self.started_at = time.monotonic()
        self.cancel_reason: str = CANCEL_REQUESTED
        self.cancel_stage = CancelStage.NONE

    @property
    def leases(self) -> Sequence[Lease]:
        """The job's lease, or one lease per job for a chunk."""
        return (self.lease,)

    @property
    def leases_at_work(self) -> Sequence[Lease]:
        """The leases of the jobs whose work an interruption would stop."""
        return self.leases

    @property
    def waited_s(self) -> float:
        """The time that does not count toward the job's timeout."""
        total_s, since = self._waited
        return total_s if since is None else total_s + time.monotonic() - since

    @property
    def elapsed_s(self) -> float:
        """The time that has counted toward the job's timeout."""
        return time.monotonic() - self.started_at - self.waited_s

    @contextmanager
    def timeout_paused(self) -> Iterator[None]:
        """Exclude a block from the job's timeout. The blocks of several tasks may overlap."""
        self._count_pause(1)
        try:
            yield
        finally:
            self._count_pause(-1)

    def _count_pause(self, change: int) -> None:
        with self._lock:
            self._pauses += change
            self.set_paused(self._pauses > 0)

    def set_paused(self, is_paused: bool) -> None:
        self._waited = (self.waited_s, time.monotonic() if is_paused else None)
        if self.observer:
            self.observer.note_paused(is_paused)

    def close_log(self) -> None:
        """Stop keeping the run's messages. Call this before its ack is submitted."""
        if log := self.log:
            self.log = None
            log.close(self)

    def note_shutdown(self) -> None:
        """Note whether the run is only waiting, before a shutdown unwinds its waits."""
        self._was_waiting = self._waited[1] is not None and not self.running_steps

    @property
    def is_midway(self) -> bool:
        """Whether a shutdown has found the job's code at work, rather than waiting or not yet started."""
        return self.has_begun and not self._was_waiting

    def restart_timeout(self) -> None:
        """Give the job its whole timeout again, as a new run would."""
        now = time.monotonic()
        self._waited = (now - self.started_at, None if self._waited[1] is None else now)

    def read_cancel_reason(self, storage: Storage) -> None:
        signal = storage.find_signal([job_scope(self.job.id)], CANCEL_SIGNAL)
        self.cancel_reason = get_reason(signal and signal.payload, self.job.attempt)

    def is_cancelled_automatically(self, storage: Storage) -> bool:
        """Return whether a rule has asked to cancel this attempt, even if a person had asked first. This blocks."""
        job = self.job
        signal = storage.find_signal([job_scope(job.id)], CANCEL_SIGNAL)
        if is_automatic(signal and signal.payload, job.attempt):
            return True
        request = get_interruption(job.id, job.attempt, spares_undos=True)
        return storage.find_signal([request.scope], request.name) is not None

    def advance_cancel(self, stage: CancelStage) -> None:
        if stage > self.cancel_stage:
            self.cancel_stage = stage
            if self.observer:
                self.observer.note_cancel_stage(stage)

    def begin_undoable(self, step: str) -> None:
        """Keep an automatic cancellation from interrupting a step, whose undo needs its result."""
        with self._lock:
            self.set_undoable((*self.undoable_steps, step))

    def end_undoable(self, step: str) -> None:
        with self._lock:
            self.set_undoable(tuple(other for other in self.undoable_steps if other != step))

    def set_undoable(self, steps: tuple[str, ...]) -> None:
        self.undoable_steps = steps
        if self.observer:
            self.observer.note_undoable(steps)

    def prepare_interrupt(self) -> bool:
        """Return whether ``Interrupted`` may be sent now. If so, no step that it must spare can start any more."""
        if not self.spares_undos:
            return True
        with self._lock:
            if self.undoable_steps:
                return False
            if self.pending is None and not (self.cancel_stage or self.has_ended):
                self.pending = Interrupted
            return True

    def allow_cleanup(self) -> bool:
        """Withdraw a pending ``Interrupted`` so that durable calls work again. Return whether there was one."""
        with self._lock:
            if self.pending is not Interrupted or self.is_abandoned or self.has_ended:
                return False
            self.pending = None
        self.advance_cancel(CancelStage.CLEANUP)
        return True


class AsyncRun(Run):
    """The run of an ``async def`` job, which is interrupted by cancelling its task while it is in job code.

    Context methods run in other threads and raise a pending interrupt on entry and exit, as in any run.
    """

    __slots__ = ("_task",)

    _task: asyncio.Task[Any] | None

    def attach(self, task: asyncio.Task[Any]) -> None:
        """Set the task that runs the job. Call this in the event loop before the job's code starts."""
        self._task = task

    def begin(self) -> None:
        """Enter job code, or raise the pending interrupt. Call this in the event loop."""
        with self._lock:
            self.check()
            self.in_user_code = self.has_begun = True

    def leave(self) -> None:
        """Leave job code, so that cancellations no longer affect the task. Call this in the event loop."""
        self.in_user_code = False
        task, self._task = self._task, None  # The task's context refers to this run.
        while task is not None and task.cancelling():
            task.uncancel()

    def _deliver(self, reason: Interruption) -> None:
        task = self._task
        if task:
            task.get_loop().call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
            if self.pending is Interrupted:
                self.advance_cancel(CancelStage.RAISED)

    def _allow_interrupts(self) -> None:
        """Do nothing, because only ``begin()`` makes the task interruptible."""

    def _defer_interrupts(self) -> None:
        """Do nothing, because only ``leave()`` protects the task from interrupts."""


def has_secrets(job: Job, definition: JobDefinition | None) -> bool:
    """Return whether a job's errors and log must be encrypted, because they may quote an encrypted input."""
    return is_encrypted(job.input) or (definition is not None and bool(definition.options.encrypted))
