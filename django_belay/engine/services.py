"""The dependencies that all jobs in a process share."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any, Protocol

from django_belay.engine.clock import Clock
from django_belay.engine.hooks import Hooks
from django_belay.engine.metrics.rollups import Recorder
from django_belay.engine.options import WorkerOptions
from django_belay.engine.queue_table import QueueTable
from django_belay.engine.run import Run
from django_belay.engine.waiting.held_slots import HeldSlots
from django_belay.engine.waiting.in_place_waits import InPlaceWaits
from django_belay.exceptions import Shutdown
from django_belay.registry import Registry
from django_belay.storage.base import Storage


class WriteGate:
    """A context manager around each write of a step, signal or event by a running job.

    A released job can start on another worker immediately, so its old run must not write again. Once the
    gate is closed, entering it raises ``Shutdown``.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._active_writes = 0
        self._is_closed = False

    @property
    def is_closed(self) -> bool:
        return self._is_closed

    def is_in_use(self) -> bool:
        return self._active_writes > 0

    def __enter__(self) -> None:
        with self._lock:
            if self._is_closed:
                raise Shutdown
            self._active_writes += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._active_writes -= 1
            if self._is_closed:
                self._changed.notify_all()

    def close(self, timeout_s: float) -> bool:
        """Reject new writes and wait for those in progress. Return whether they completed in time."""
        with self._lock:
            self._is_closed = True
            return self._changed.wait_for(lambda: self._active_writes == 0, timeout_s)


class CrashTest(Protocol):
    #: The subclass of ``Argument`` that examines the arguments of steps.
    argument_class: type[Any]

    def should_crash(self, point: str) -> bool:
        """Return whether the run must end at the point with this name."""

    def check_variables(self, call: str) -> None:
        """Compare the state of the job's code with its state at the same call in earlier runs."""

    def warn(self, text: str) -> None:
        """Show a job's warning to the person who runs the test, without failing the test."""

    def is_read_later(self, part: object, *, is_returned: bool) -> bool:
        """Return whether the job's code goes on to read a part of an argument that a step has changed."""


@dataclass(slots=True, frozen=True)
class Services:
    """The storage backend, clock, registry, options, hooks, write gate, recorder and queues of one process.

    Attributes:
        reuses_status: Whether a step may use the run status from a write or claim directly before it. That
            depends on timing, so the testing tools leave it off.
        skips_backoffs: Whether a step's wait in place takes no time, as in ``drain()``.
        crash_test: Set by ``drain(interrupt=True)``.
        in_place_waits: Set in a worker process. Without it, every run parks.
        wake_claims: Tells the process's claim loop that a job has become ready.
        forward_calls: In an isolated process, wraps the storage so that the worker process makes its calls.
    """

    storage: Storage
    clock: Clock
    registry: Registry
    options: WorkerOptions = field(default_factory=WorkerOptions)
    hooks: Hooks = field(default_factory=Hooks)
    gate: WriteGate = field(default_factory=WriteGate)
    rollups: Recorder = field(default_factory=Recorder)
    reuses_status: bool = False
    skips_backoffs: bool = False
    crash_test: CrashTest | None = None
    in_place_waits: InPlaceWaits | None = None
    held_slots: HeldSlots = field(default_factory=HeldSlots)
    wake_claims: Callable[[], None] = lambda: None
    forward_calls: Callable[[Run, Storage], Storage] = lambda run, storage: storage
    queues: QueueTable = field(default=None)  # type: ignore[assignment]  # Defaults to the options' queues.

    def __post_init__(self) -> None:
        if self.queues is None:
            object.__setattr__(self, "queues", QueueTable(self.options))

    def with_storage(self, storage: Storage) -> Services:
        """Return a copy with another storage, which is the first field. This is faster than ``replace()``."""
        return Services(storage, *_get_rest(self))


_get_rest = attrgetter(*(one.name for one in fields(Services)[1:]))
