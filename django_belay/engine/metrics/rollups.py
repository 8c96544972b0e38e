"""Count runs and step costs in memory, and add them to the stored roll-ups in batches."""

import secrets
import threading
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from types import NoneType
from typing import Final, TypeAlias

from django_belay.contract.job import Job
from django_belay.contract.outcome import Cancelled, Continued, Failed, Frozen, Outcome, Retried, Succeeded
from django_belay.engine.clock import Clock
from django_belay.engine.metrics.histogram import RUN_TIME, WAIT_TIME
from django_belay.engine.run import Run
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import SchemaMissing, Unavailable
from django_belay.records.slices import from_ms
from django_belay.records.unfreezing import get_unfrozen_ms
from django_belay.storage.base import NewStep
from django_belay.storage.base.rollups import HOUR, MINUTE, RETENTION_S, TOTAL, Rollup, RollupStore

FLUSH_S = 10.0
#: A batch that could not be written for this long is dropped.
RETRY_S: Final = HOUR
#: A process counts this many combinations of queue and kind separately, and any further ones as ``OTHER``.
MAX_SERIES = 500
OTHER: Final = "(other)"

_OUTCOMES: Final[dict[type, str]] = {
    Succeeded: "succeeded",
    Continued: "succeeded",
    Retried: "retried",
    Failed: "failed",
    Frozen: "frozen",
}

#: Counters by the Unix time of their minute, their queue and their kind.
Minutes: TypeAlias = Mapping[tuple[int, str, str], Mapping[str, int]]


class Recorder:
    """The interface for counting. This base class discards the counts, as tests and replays require."""

    is_enabled = False

    def add(self, queue: str, kind: str, names: Iterable[str], amount: int = 1) -> None:
        """Increase the named counters for the current minute."""

    def flush(self) -> None:
        """Store the counters. This never raises."""

    def prune(self, now: datetime) -> int:
        """Delete old roll-ups and return their number."""
        return 0

    def count_run(self, run: Run, outcome: Outcome | None, duration_s: float) -> None:
        """Count the outcome, run time and wait time of a run, unless it was cancelled or lost its lease."""

    def count_failure(self, job: Job, outcome: type[Outcome]) -> None:
        """Count a failed attempt whose run time is unknown."""
        if outcome in _OUTCOMES:
            self.add(job.queue, job.kind, [_OUTCOMES[outcome]])

    def count_cost(self, job: Job, step: NewStep) -> None:
        if step.usd_micros:
            self.add(job.queue, job.kind, ["usd_micros"], step.usd_micros)
        if step.tokens:
            self.add(job.queue, job.kind, ["tokens"], step.tokens)


class StoringRecorder(Recorder):
    """A thread-safe recorder that writes to a ``RollupStore``."""

    is_enabled = True

    def __init__(self, store: RollupStore, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        # The wait times and run times since the last flush, by queue, kind and type of outcome.
        self._runs: defaultdict[tuple[str, str, type], tuple[list[timedelta], list[float]]] = defaultdict(
            lambda: ([], [])
        )
        self._runs_minute = self._minute()
        self._lock = threading.Lock()
        self._minutes: dict[tuple[int, str, str], Counter[str]] = {}
        self._series: set[tuple[str, str]] = set()
        self._flush_lock = threading.Lock()
        self._writer = secrets.token_hex(16)
        self._batch = 0
        self._unwritten: list[Rollup] = []
        self._give_up_at = 0
        self._has_warned = False

    def count_run(self, run: Run, outcome: Outcome | None, duration_s: float) -> None:
        # This runs for every job, so it takes no lock and leaves the counting to flush().
        job = run.job
        waits, durations = self._runs[job.queue, job.kind, type(outcome)]
        durations.append(duration_s)
        # The time at which a workflow member's dependencies finished is not stored.
        if not (job.wf_deps and run.is_first):
            due = job.ready_at if job.ready_at and job.ready_at > job.inserted_at else job.inserted_at
            if job.meta and (unfrozen_ms := get_unfrozen_ms(job.meta)):
                due = max(due, from_ms(unfrozen_ms))
            waits.append(run.claimed_at - due)

    def add(self, queue: str, kind: str, names: Iterable[str], amount: int = 1) -> None:
        with self._lock:
            counts = self._get_counts(self._minute(), queue, kind)
            for name in names:
                counts[name] += amount

    def _count_runs(self) -> None:
        """Count the collected runs in the minute of the previous call, at most ``FLUSH_S`` too early."""
        with self._lock:
            minute, self._runs_minute = self._runs_minute, self._minute()
            for (queue, kind, outcome), lists in self._runs.copy().items():
                waits, durations = _take(lists[0]), _take(lists[1])
                if (waits or durations) and outcome not in (Cancelled, NoneType):
                    counts = self._get_counts(minute, queue, kind)
                    counts.update(WAIT_TIME.count_timedeltas(waits))
                    counts.update(RUN_TIME.count_seconds(durations))
                    if outcome in _OUTCOMES:
                        counts[_OUTCOMES[outcome]] += len(durations)

    def _get_counts(self, minute: int, queue: str, kind: str) -> Counter[str]:
        if queue and kind and len(self._series) < MAX_SERIES:
            self._series.add((queue, kind))
        key = (minute, queue, kind) if (queue, kind) in self._series else (minute, OTHER, OTHER)
        return self._minutes.setdefault(key, Counter())

    def flush(self) -> None:
        self._count_runs()
        with self._flush_lock:
            if self._write():
                with self._lock:
                    minutes, self._minutes = self._minutes, {}
                self._unwritten = roll_up(minutes)
                self._batch += 1
                self._give_up_at = self._now() + RETRY_S
                self._write()

    def _write(self) -> bool:
        """Write the current batch. Return false if it must be sent again, unchanged, after an outage."""
        if not self._unwritten:
            return True
        try:
            self._store.add(self._unwritten, writer=self._writer, batch=self._batch, now=self._now())
        except Exception as error:
            if isinstance(error, Unavailable) and self._now() < self._give_up_at:
                return False
            if not self._has_warned:
                worker_log.warning("Could not record history; jobs are not affected: %s", error)
            self._has_warned = True
        else:
            self._has_warned = False
        self._unwritten = []
        return True

    def prune(self, now: datetime) -> int:
        try:
            return self._store.prune(now=int(now.timestamp()))
        except SchemaMissing, Unavailable:  # The sweeper must not mistake a busy file for an outage.
            return 0

    def _minute(self) -> int:
        return self._now() // MINUTE * MINUTE

    def _now(self) -> int:
        return int(self._clock.now().timestamp())


def _take[T](items: list[T]) -> list[T]:
    """Remove and return the items of a list to which other threads may be appending."""
    taken = items[:]
    del items[: len(taken)]
    return taken


def roll_up(minutes: Minutes) -> list[Rollup]:
    """Return the roll-ups of each resolution, with totals per queue and for all queues."""
    with_totals: defaultdict[tuple[int, str, str], Counter[str]] = defaultdict(Counter)
    for (minute, queue, kind), counts in minutes.items():
        for series in ((queue, kind), (queue, TOTAL), (TOTAL, TOTAL)):
            with_totals[minute, *series].update(counts)
    merged: defaultdict[tuple[int, int, str, str], Counter[str]] = defaultdict(Counter)
    for (minute, queue, kind), counts in with_totals.items():
        for resolution in RETENTION_S:
            merged[resolution, minute - minute % resolution, queue, kind].update(counts)
    return [Rollup(*key, counts) for key, counts in merged.items()]
