"""Delete data that is past its retention period, one batch at a time (§8.7)."""

from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial

from django_belay.contract.state import State
from django_belay.engine.services import Services
from django_belay.engine.supervisor.tasks import run_tasks
from django_belay.engine.telemetry import sweeper_log
from django_belay.inputs.tasks import TaskCodec
from django_belay.records.retention import MAX_PROBLEMS, RetentionPolicy
from django_belay.records.slices import RATE_TTL

PRUNE_BATCH = 500
#: How often a worker checks whether its help is needed, while another sweeps and there is nothing to delete.
STANDBY_INTERVAL = timedelta(minutes=10)
NODE_TTL = timedelta(hours=1)
#: Pruning is falling behind if its lag has grown in two consecutive periods, and is longer than one.
LAG_PERIOD = timedelta(minutes=5)


class Pruner:
    """Repeats each kind of deletion until it deletes nothing.

    A short batch doesn't mean that the work is done, because it may have met rows that are kept or locked.

    Attributes:
        growing_lag: How long ago the jobs that are being deleted expired, if pruning is falling behind.
    """

    def __init__(self, services: Services) -> None:
        self._services = services
        self._pending: dict[str, Callable[[], int]] = {}
        self._standby_until: datetime | None = None
        self._lags: dict[State, list[tuple[datetime, timedelta]]] = {}
        self.growing_lag: timedelta | None = None

    def begin(self, now: datetime, *, is_standby: bool = False) -> None:
        """Make the following batches delete what has expired by ``now``.

        Args:
            is_standby: Another worker is sweeping, so rereading the rows that are kept would be wasted work.
        """
        if is_standby and self._standby_until is not None and now < self._standby_until:
            return
        self._standby_until = now + STANDBY_INTERVAL
        storage, options = self._services.storage, self._services.options
        policy = self._services.registry.add_retention(options.retention_policy)
        expiring = policy.list_expiring()
        lags = [self._check_lag(state, now) for state in expiring]
        self.growing_lag = max(filter(None, lags), default=None)
        self._pending = {}
        if policy.keeps_problems and "failed" in expiring:
            self._pending["old failures"] = partial(self._dismiss_failures, policy, now)
        self._pending |= {
            f"{state} jobs": partial(storage.prune_jobs, policy, state=state, now=now, limit=PRUNE_BATCH)
            for state in expiring
        }
        self._pending |= {
            "signals": lambda: storage.prune_signals(older_than=now - options.signal_ttl, limit=PRUNE_BATCH),
            "rate counters": lambda: storage.prune_rate(older_than=now - RATE_TTL),
            "heartbeats": lambda: storage.prune_nodes(older_than=now - NODE_TTL),
            "history": lambda: self._services.rollups.prune(now),
        }

    def prune(self) -> int:
        """Delete one batch of each kind that may have more, and return the number of rows."""
        total = run_tasks({f"prune {name}": partial(self._prune, name) for name in self._pending})
        if total:
            self._standby_until = None
        return total

    def _prune(self, name: str) -> int:
        """Delete one batch. After an error or an empty batch, this kind waits for the next ``begin()``."""
        prune = self._pending.pop(name)
        if count := prune():
            self._pending[name] = prune
        return count

    def _dismiss_failures(self, policy: RetentionPolicy, now: datetime) -> int:
        """Dismiss a batch of the expired failures that are not to be kept, so that they are pruned."""
        task_kinds = [
            kind
            for definition in self._services.registry
            if isinstance(definition.codec, TaskCodec)
            for kind in (definition.kind, *definition.aliases)
        ]
        dismissed = self._services.storage.dismiss_old_failures(
            policy, task_kinds=task_kinds, keep=MAX_PROBLEMS, now=now, limit=PRUNE_BATCH
        )
        for kind in sorted(dismissed.keys() - task_kinds):
            sweeper_log.warning(
                "More than %s old %r jobs have failed, so these are dismissed and will be deleted: %s.",
                MAX_PROBLEMS,
                kind,
                ", ".join(map(str, dismissed[kind])),
            )
        return sum(map(len, dismissed.values()))

    def _check_lag(self, state: State, now: datetime) -> timedelta | None:
        """Sample the lag of a state whose pruning is still under way, and return it if it keeps growing.

        A large lag is no problem while it shrinks, and an outage makes it grow in only one period.
        """
        position = self._services.storage.get_prune_position(state)
        samples = self._lags.setdefault(state, [])
        if position is None or f"{state} jobs" not in self._pending:
            samples.clear()
        elif not samples or now - samples[-1][0] >= LAG_PERIOD:
            samples[:] = [*samples[-2:], (now, now - position)]
        match [lag for _, lag in samples]:
            case [first, second, third] if first < second < third and third > LAG_PERIOD:
                return third
        return None
