"""The engine's options, which are built from the ``BELAY`` setting."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeAlias

from django_belay.contract.admission import Limits
from django_belay.contract.encryption import Key
from django_belay.contract.job import JSON
from django_belay.contract.state import State

if TYPE_CHECKING:
    from django_belay.engine.context.sync_context import JobContext

Backoff: TypeAlias = Callable[[int], float | timedelta] | Sequence[float]
CallNext: TypeAlias = Callable[["JobContext"], Any]
Middleware: TypeAlias = Callable[["JobContext", CallNext], Any]
MetaSource: TypeAlias = Callable[[], Mapping[str, JSON]]

DEFAULT_RETENTION: Mapping[State, timedelta | None] = {
    "succeeded": timedelta(days=1),
    "failed": timedelta(days=7),
    "cancelled": timedelta(days=7),
}


@dataclass(slots=True, kw_only=True, frozen=True)
class QueueOptions:
    """The options of a queue that a worker serves.

    Attributes:
        limit: The maximum number of running jobs per process.
        min_limit: If set, concurrency adapts to the load between this value and ``limit``.
        limits: The limits that all workers share (§6).
        is_fixed: Whether ``limit`` comes from the command line, so that ``belay_queues`` cannot override it.
        follows_concurrency: Whether ``--concurrency`` also sets ``limit``, as it does for ``celery worker``.
    """

    limit: int = 10
    min_limit: int | None = None
    limits: Limits = field(default_factory=Limits)
    paused: bool = False
    is_fixed: bool = False
    follows_concurrency: bool = False


@dataclass(slots=True, kw_only=True, frozen=True)
class WorkerOptions:
    """A worker's options, already validated. Fields that end in ``_s`` are in seconds.

    Attributes:
        serves_dynamic_queues: Whether to also serve queues that are defined only in ``belay_queues``.
        concurrency: The maximum number of running jobs per process, across all queues.
        backoff: The backoff of jobs that do not set their own. ``None`` selects the default backoff.
    """

    queues: Mapping[str, QueueOptions] = field(default_factory=lambda: {"default": QueueOptions()})
    serves_dynamic_queues: bool = True
    concurrency: int = 100
    processes: int = 1
    lease_ttl: timedelta = timedelta(seconds=30)
    busy_poll_s: float = 0.025
    idle_poll_s: float = 0.5
    sweep_interval_s: float = 5.0
    cron_interval_s: float = 20.0
    sync_interval_s: float = 5.0
    shutdown_grace_s: float = 15.0
    max_timeout_grace_s: float = float("inf")
    ack_retry_s: float = 900.0
    retention: Mapping[State, timedelta | None] = field(default_factory=lambda: dict(DEFAULT_RETENTION))
    signal_ttl: timedelta = timedelta(days=7)
    max_input_bytes: int = 262_144
    max_depth: int = 32
    max_step_bytes: int = 1_048_576
    max_signal_bytes: int = 262_144
    strict_steps: bool = False
    max_attempts: int = 20
    backoff: Backoff | None = None
    middleware: tuple[Middleware, ...] = ()
    meta_sources: tuple[MetaSource, ...] = ()
    new_argument_wait: timedelta = timedelta(hours=1)
    logs_every_job: bool = False
    node_name: str = "node"
    encryption_keys: tuple[Key, ...] = field(default=(), repr=False)

    @property
    def renew_interval_s(self) -> float:
        """Leases are renewed every third of their time to live (§6)."""
        return self.lease_ttl.total_seconds() / 3

    @property
    def timeout_grace_s(self) -> float:
        """The time that a job may take to stop after its timeout."""
        return min(self.shutdown_grace_s, self.max_timeout_grace_s)

    def with_queues(self, limits: Mapping[str, int | None]) -> WorkerOptions:
        """Return options that serve only the given queues, or unchanged options if none are given.

        Each value overrides its queue's concurrency unless it is ``None``. Unknown queues get the defaults.
        """
        if not limits:
            return self
        queues = {}
        for name, limit in limits.items():
            queue = self.queues.get(name, QueueOptions())
            queues[name] = (
                queue if limit is None else replace(queue, limit=limit, min_limit=None, is_fixed=True)
            )
        return replace(self, queues=queues, serves_dynamic_queues=False)
