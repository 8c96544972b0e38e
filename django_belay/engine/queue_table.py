"""The queues that a process serves: the settings, overridden by the rows of ``belay_queues``.

Workers pick up changed rows at their next sync (§3). A worker started with ``--queue`` serves only those
queues, and a concurrency given there overrides the row's. Other workers also serve every queue with a row.
"""

import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from django_belay.contract import queue_opts
from django_belay.contract.admission import Limits, Rate
from django_belay.contract.job import JSON
from django_belay.contract.queue_opts import OptionProblem, QueueOpts
from django_belay.engine.options import QueueOptions, WorkerOptions
from django_belay.engine.telemetry import worker_log
from django_belay.storage.base import QueueRow

_DEFAULTS = QueueOptions()


@dataclass(slots=True, kw_only=True, frozen=True)
class QueueState:
    """An immutable snapshot of the queues, so that readers need no lock."""

    served: Mapping[str, QueueOptions] = field(default_factory=dict)
    paused: frozenset[str] = frozenset()


class QueueTable:
    """The queues that a process currently serves. Any thread may read or change them.

    Args:
        reports: Whether to log invalid rows. Only one process per worker does, to avoid duplicates.

    Attributes:
        weights: The weights other than 1, including those of the queues that only other workers serve.
    """

    def __init__(self, options: WorkerOptions, *, reports: bool = False) -> None:
        self._static = options.queues
        self._known = {**options.other_queues, **options.queues}
        self.weights = {name: one.limits.weight for name, one in self._known.items() if one.limits.weight > 1}
        self._node = options.node_name
        self._serves_dynamic_queues = options.serves_dynamic_queues
        self._reports = reports
        self._reported: dict[str, tuple[str, ...]] = {}
        self._rows: Sequence[QueueRow] = ()
        self._lock = threading.Lock()
        self.state = QueueState(
            served=options.queues,
            paused=frozenset(name for name, queue in options.queues.items() if queue.paused),
        )

    @property
    def served(self) -> Mapping[str, QueueOptions]:
        """The served queues by name, including paused ones."""
        return self.state.served

    @property
    def paused(self) -> frozenset[str]:
        """The names of the queues that are paused in the settings or at run time."""
        return self.state.paused

    @property
    def paused_everywhere(self) -> list[str]:
        """The names of the queues that were paused at run time on all nodes."""
        return [row.name for row in self._rows if row.paused]

    def get_limits(self, queue: str) -> Limits:
        """Return a queue's limits, which are empty if it is not served."""
        return self.state.served.get(queue, _DEFAULTS).limits

    def rates(self, queue: str) -> Iterator[tuple[str, Rate]]:
        """Yield the name and rate limit of each rate-limited queue, starting with ``queue``."""
        for name in (queue, *(name for name in self.served if name != queue)):
            rate = self.get_limits(name).rate
            if rate is not None:
                yield name, rate

    def include(self, limits: Mapping[str, int]) -> None:
        """Add the queues that a worker process serves, which may have gained some while it started."""
        with self._lock:
            added = {name: QueueOptions(limit=limits[name]) for name in limits.keys() - self._static}
            if added:
                self._known = {**added, **self._known}
                self._static = {**self._static, **{name: self._known[name] for name in sorted(added)}}
                self._rebuild(self._rows)

    def apply(self, rows: Sequence[QueueRow]) -> bool:
        """Rebuild the state from all rows of ``belay_queues``, and return whether it changed."""
        with self._lock:
            self._rows = rows
            return self._rebuild(rows)

    def _rebuild(self, rows: Sequence[QueueRow]) -> bool:
        by_name = {row.name: row for row in rows}
        names = list(self._static)
        if self._serves_dynamic_queues:
            names += sorted(name for name in by_name if name not in self._static)
        merged = {name: self._merge(name, by_name.get(name)) for name in {*self._known, *by_name}}
        limits, conflicts = queue_opts.reconcile({name: queue.limits for name, (queue, _) in merged.items()})
        served = {}
        for name in names:
            queue, problems = merged[name]
            served[name] = replace(queue, limits=limits[name])
            self._report(name, tuple(str(problem) for problem in (*problems, conflicts.get(name)) if problem))
        paused = {row.name for row in rows if is_paused(row, self._node)}
        paused |= {name for name, queue in served.items() if queue.paused}
        state = QueueState(served=served, paused=frozenset(paused))
        changed = state != self.state
        self.state = state
        self._reported = {name: problems for name, problems in self._reported.items() if name in served}
        return changed

    def _merge(self, name: str, row: QueueRow | None) -> tuple[QueueOptions, list[OptionProblem]]:
        base = self._known.get(name, _DEFAULTS)
        overrides, problems = queue_opts.parse({} if row is None else queue_opts.from_stored(row.opts))
        merged = overrides.over(QueueOpts(limits=base.limits))
        if merged.limit is None or base.is_fixed:
            return replace(base, limits=merged.limits), problems
        minimum, maximum = merged.limit
        min_limit = minimum if minimum < maximum else None
        return replace(base, limit=maximum, min_limit=min_limit, limits=merged.limits), problems

    def _report(self, name: str, problems: tuple[str, ...]) -> None:
        if not self._reports or self._reported.get(name, ()) == problems:
            return
        self._reported[name] = problems
        if problems:
            worker_log.warning(
                "Queue %r has invalid options in belay_queues: %s",
                name,
                "; ".join(problems),
                extra={"belay_queue": name},
            )


def is_paused(row: QueueRow, node: str) -> bool:
    """Return whether a row pauses its queue globally or on the given node."""
    return row.paused or node in row.paused_nodes


def rows_to_json(rows: Sequence[QueueRow], *, node: str) -> list[list[JSON]]:
    """Encode queue rows for a worker process on ``node``, omitting invalid options."""
    parsed = ((row, queue_opts.parse(queue_opts.from_stored(row.opts))[0]) for row in rows)
    return [[row.name, queue_opts.to_json(opts), is_paused(row, node)] for row, opts in parsed]


def rows_from_json(items: Sequence[Sequence[JSON]]) -> list[QueueRow]:
    return [QueueRow(name=name, opts=opts, paused=paused) for name, opts, paused in items]
