"""The dependencies that all jobs in a process share."""

from __future__ import annotations

from dataclasses import dataclass, field

from django_belay.engine.clock import Clock
from django_belay.engine.gate import WriteGate
from django_belay.engine.options import WorkerOptions
from django_belay.engine.queue_table import QueueTable
from django_belay.engine.rollups import Recorder
from django_belay.engine.telemetry import Hooks
from django_belay.registry import Registry
from django_belay.storage.base import Storage


@dataclass(slots=True, kw_only=True, frozen=True)
class Services:
    """The storage backend, clock, registry, options, hooks, write gate, recorder and queues of one process.

    Attributes:
        reuses_status: Whether a step may use the run status from a write or claim directly before it. That
            depends on timing, so the testing tools leave it off.
    """

    storage: Storage
    clock: Clock
    registry: Registry
    options: WorkerOptions = field(default_factory=WorkerOptions)
    hooks: Hooks = field(default_factory=Hooks)
    gate: WriteGate = field(default_factory=WriteGate)
    rollups: Recorder = field(default_factory=Recorder)
    reuses_status: bool = False
    queues: QueueTable = field(default=None)  # type: ignore[assignment]  # Defaults to the options' queues.

    def __post_init__(self) -> None:
        if self.queues is None:
            object.__setattr__(self, "queues", QueueTable(self.options))
