"""Count runs and step costs in memory, and add them to the stored roll-ups in batches."""

from __future__ import annotations

import secrets
import threading
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from django_belay.contract.job import Job
from django_belay.contract.outcome import Cancelled, Failed, Outcome, Retried, Succeeded
from django_belay.engine.clock import Clock
from django_belay.engine.histogram import RUN_TIME, WAIT_TIME
from django_belay.engine.run import Run
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import SchemaMissing, Unavailable
from django_belay.storage.base import NewStep
from django_belay.storage.base.rollups import HOUR, MINUTE, RETENTION_S, TOTAL, Rollup, RollupStore

FLUSH_S = 10.0
#: A batch that could not be written for this long is dropped.
RETRY_S: Final = HOUR
#: A process counts this many combinations of queue and kind separately, and any further ones as ``OTHER``.
MAX_SERIES = 500
OTHER: Final = "(other)"

_OUTCOMES: Final[dict[type, str]] = {Succeeded: "succeeded", Retried: "retried", Failed: "failed"}

#: Counters by the Unix time of their minute, their queue and their kind.
Minutes: TypeAlias = Mapping[tuple[int, str, str], Mapping[str, int]]


class Recorder:
    """Turns events into counter names. This base class discards them, as tests and replays require."""

    is_enabled = False

    def add(self, queue: str, kind: str, names: Iterable[str], amount: int = 1) -> None:
        """Increase the named counters for the current minute."""

    def flush(self) -> None:
        """Store the counters. This never raises."""

    def prune(self) -> int:
        """Delete old roll-ups and return their number."""
        return 0

    def count_run(self, run: Run, outcome: Outcome | None, duration_s: float) -> None:
        """Count the outcome, run time and wait time of a run, unless it was cancelled or lost its lease."""
        if outcome is None or type(outcome) is Cancelled:
            return
        job = run.job
        names = [RUN_TIME.bucket(duration_s)]
        if name := _OUTCOMES.get(type(outcome)):
            names.append(name)
        if not (job.wf_deps and run.is_first):  # The time at which dependencies finished is not stored.
            due = job.ready_at if job.ready_at and job.ready_at > job.inserted_at else job.inserted_at
            names.append(WAIT_TIME.bucket((run.claimed_at - due).total_seconds()))
        self.add(job.queue, job.kind, names)

    def count_failure(self, job: Job, *, is_final: bool) -> None:
        """Count a failed attempt whose run time is unknown."""
        self.add(job.queue, job.kind, [_OUTCOMES[Failed if is_final else Retried]])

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
        self._lock = threading.Lock()
        self._minutes: dict[tuple[int, str, str], dict[str, int]] = {}
        self._series: set[tuple[str, str]] = set()
        self._flush_lock = threading.Lock()
        self._writer = secrets.token_hex(16)
        self._batch = 0
        self._unwritten: list[Rollup] = []
        self._give_up_at = 0
        self._has_warned = False

    def add(self, queue: str, kind: str, names: Iterable[str], amount: int = 1) -> None:
        minute = int(self._clock.now().timestamp()) // MINUTE * MINUTE
        with self._lock:
            counts = self._minutes.get((minute, queue, kind))
            if counts is None:
                counts = self._minutes.setdefault((minute, *self._admit(queue, kind)), {})
            for name in names:
                counts[name] = counts.get(name, 0) + amount

    def _admit(self, queue: str, kind: str) -> tuple[str, str]:
        if queue and kind and len(self._series) < MAX_SERIES:
            self._series.add((queue, kind))
        return (queue, kind) if (queue, kind) in self._series else (OTHER, OTHER)

    def flush(self) -> None:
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

    def prune(self) -> int:
        try:
            return self._store.prune(now=self._now())
        except (SchemaMissing, Unavailable):  # The sweeper must not mistake a busy file for an outage.
            return 0

    def _now(self) -> int:
        return int(self._clock.now().timestamp())


def roll_up(minutes: Minutes) -> list[Rollup]:
    """Return the roll-ups of each resolution, with totals per queue and for all queues."""
    merged: defaultdict[tuple[int, int, str, str], Counter[str]] = defaultdict(Counter)
    for (minute, queue, kind), counts in minutes.items():
        for resolution in RETENTION_S:
            for series in ((queue, kind), (queue, TOTAL), (TOTAL, TOTAL)):
                merged[resolution, minute - minute % resolution, *series].update(counts)
    return [Rollup(*key, counts) for key, counts in merged.items()]
