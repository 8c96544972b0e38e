"""Run jobs while killing workers and disrupting the storage, then check the stored data.

Set SOAK_WORKER to test another worker command, and DATABASE_URL to use an existing PostgreSQL server.
The exit status is 1 if a check fails. See docs/internals/soak.md.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Protocol

from soak.driver import changes, checks, features
from soak.driver.repeats import Period, list_crashes, list_timeouts
from soak.driver.rows import NewJob, Snapshot, save_evidence
from soak.driver.waves import SIGNAL, make_wave, signal_payload
from soak.plan import OUTAGE_S, Events, Plan
from soak.report import Run, format_report
from soak.workers import WorkerPool, is_own_worker, split_commands

#: How long to wait for unfinished jobs after the faults stop.
DRAIN_TIMEOUT_S = 180.0
FIRST_SLOT_TIMEOUT_S = 90.0
DEFAULT_WORKER = f"{sys.executable} -m soak.worker; {sys.executable} -m soak.worker --preload"


class Driver(Protocol):
    """The storage operations that the soak test needs."""

    def insert(self, jobs: list[NewJob]) -> list[int]: ...
    def signal(self, job_id: int, name: str, payload: Any) -> None: ...
    def has_schedule_fired(self) -> bool: ...
    def stop_schedule(self) -> None: ...
    def count_unfinished(self) -> int: ...
    def load(self) -> Snapshot: ...


class Backend(Protocol):
    """A storage backend and the faults that can be injected into it."""

    name: str
    driver: Driver
    environment: dict[str, str]
    notes: tuple[str, ...]
    #: The periods in which the journal had no owner.
    ownerless: tuple[Period, ...]
    #: Whether effects are rows in the database that stores the jobs.
    has_transactions: bool

    def inject_faults(self, events: Events, workers: WorkerPool, plan: Plan) -> None:
        """Inject the faults that are due."""
        ...

    def finish(self, events: Events, pauses: list[float]) -> list[float]:
        """Stop the backend's own workload, and return the duration of each outage.

        A backend that doesn't time its enqueues returns ``pauses``, the periods that blocked the driver.
        """
        ...

    def run_final_checks(self) -> list[checks.CheckResult]:
        """Run the backend's own checks after all workers have exited."""
        ...


class Soak:
    """A single run of the soak test."""

    def __init__(self, backend: Backend, plan: Plan, workers: WorkerPool, rng: random.Random) -> None:
        self._backend = backend
        self._plan = plan
        self._workers = workers
        self._rng = rng
        self.outages: list[float] = []
        self._pauses: list[float] = []
        self.events = Events(rng, time.monotonic)
        self._waves = 0
        self._signals: list[tuple[float, int, int]] = []
        duration_s = 60 * plan.minutes
        self._wind_down_at = time.time() + max(duration_s - features.WIND_DOWN_S, duration_s / 2)
        self._deploy_at: float | None = time.time() + duration_s / 2

    def run(self) -> float:
        """Enqueue jobs and inject faults, then return the seconds that the remaining jobs took to finish."""
        start = reported_at = time.monotonic()
        end = start + 60 * self._plan.minutes
        if self._plan.feature_wave_s and self._deploy_at:
            self._insert(changes.make_checkouts(self._rng, self._deploy_at))
        while (now := time.monotonic()) < end or self._is_wave_due(end - start):
            self._run_iteration(now - start)
            if (duration := time.monotonic() - now) > OUTAGE_S:
                self._pauses.append(duration)
                # Give the workers an equally long time to recover.
                self.events.postpone(2 * duration)
            if time.monotonic() - reported_at > 15:
                reported_at = time.monotonic()
                left = max(end - reported_at, 0) / 60
                print(
                    f"Waves: {self._waves}, kills: {self.kills}, paused: {sum(self._pauses):.0f} s, "
                    f"minutes left: {left:.1f}",
                    flush=True,
                )
            time.sleep(0.02)
        return self._drain()

    @property
    def kills(self) -> int:
        """The number of kills and simulated power failures so far that could interrupt a job."""
        return sum(
            times
            for event, times in self.events.counts.items()
            if ("kill" in event or "power" in event) and not event.startswith("Web")
        )

    def _run_iteration(self, elapsed_s: float) -> None:
        plan, events = self._plan, self.events
        if events.is_due("kill", plan.kill_s):
            events.record(self._workers.kill())
        if events.is_due("terminate", plan.terminate_s):
            events.record(self._workers.terminate())
        if self._deploy_at and time.time() >= self._deploy_at:
            self._deploy_at = None
            events.record(self._workers.deploy())
        self._backend.inject_faults(events, self._workers, plan)
        self._workers.restart_exited()
        if events.is_due("features", plan.feature_wave_s):
            has_transactions, until = self._backend.has_transactions, self._wind_down_at
            self._insert(features.make_wave(self._rng, has_transactions=has_transactions, until=until))
            self._insert(changes.make_wave(self._rng))
        if self._is_wave_due(elapsed_s):
            self._waves += 1
            for jobs in make_wave(self._waves, self._rng):
                self._insert(jobs)
        self._send_signals()

    def _is_wave_due(self, elapsed_s: float) -> bool:
        """Return whether the workload is behind. Waves that an outage delayed are enqueued afterwards."""
        return self._waves < elapsed_s / self._plan.wave_s

    def _insert(self, jobs: list[NewJob]) -> None:
        for job, job_id in zip(jobs, self._backend.driver.insert(jobs), strict=False):
            if job.kind == "Soak.Awaiter":  # Signals arrive both before and after the job waits.
                at = time.monotonic() + self._rng.choice((0.0, 0.05, 2.0, 10.0))
                self._signals.append((at, job_id, self._waves))
            elif job.kind in features.SIGNALLED:  # The signal competes with delays of up to three seconds.
                self._signals.append((time.monotonic() + self._rng.uniform(0, 4), job_id, self._waves))

    def _send_signals(self, *, include_future: bool = False) -> None:
        now = time.monotonic()
        for due_at, job_id, number in list(self._signals):
            if include_future or due_at <= now:
                self._backend.driver.signal(job_id, SIGNAL, signal_payload(number))
                self._signals.remove((due_at, job_id, number))

    def _wait_for_first_slot(self) -> None:
        """Wait for the schedule's first job. Until then, slots are skipped while the workers are down."""
        deadline = time.monotonic() + FIRST_SLOT_TIMEOUT_S
        while not self._backend.driver.has_schedule_fired() and time.monotonic() < deadline:
            self._workers.restart_exited()
            time.sleep(0.2)

    def _drain(self) -> float:
        """Wait for all jobs to finish, without injecting faults, and return the elapsed seconds."""
        self._send_signals(include_future=True)
        self.outages = self._backend.finish(self.events, self._pauses)
        start = time.monotonic()
        self._wait_for_first_slot()
        self._backend.driver.stop_schedule()
        while (
            left := self._backend.driver.count_unfinished()
        ) and time.monotonic() - start < DRAIN_TIMEOUT_S:
            self._workers.restart_exited()
            time.sleep(0.2)
        print(
            f"Unfinished jobs {time.monotonic() - start:.0f} s after the faults stopped: {left}", flush=True
        )
        return time.monotonic() - start


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=2.0, help="how long to inject faults (default: 2)")
    parser.add_argument("--storage", choices=("postgres", "failover", "journal"), default="postgres")
    parser.add_argument("--workers", type=int, default=3, help="the number of workers (default: 3)")
    parser.add_argument(
        "--load", type=float, default=1.0, help="multiply the rate of the contract's jobs (default: 1)"
    )
    parser.add_argument(
        "--feature-load", type=float, default=1.0, help="multiply the rate of the feature jobs (default: 1)"
    )
    parser.add_argument(
        "--outage", type=float, default=OUTAGE_S, help="the seconds that a request may take (default: 1)"
    )
    parser.add_argument(
        "--allow-timeouts",
        action="store_true",
        help="let a job's timeout explain a repeat, for a busy machine",
    )
    parser.add_argument("--seed", type=int, help="the random seed for jobs and faults (default: a new seed)")
    parser.add_argument("--report", type=Path, help="save the report to this Markdown file")
    parser.add_argument(
        "--keep", type=Path, help="keep the logs, the journal and the checked data in this directory"
    )
    options = parser.parse_args(argv)
    if options.load <= 0 or options.feature_load <= 0:
        parser.error("--load and --feature-load must be greater than 0.")
    if options.storage == "journal" and "DATABASE_URL" in os.environ:
        parser.error("Unset DATABASE_URL to test the journal.")
    seed = time.time_ns() % 2**32 if options.seed is None else options.seed
    rng = random.Random(seed)
    plan = Plan.for_duration(options.minutes, options.workers, options.load, options.feature_load)
    plan = replace(plan, outage_s=options.outage)
    command = os.environ.get("SOAK_WORKER", DEFAULT_WORKER)
    has_own_worker = any(map(is_own_worker, split_commands(command)[: plan.workers]))
    if options.storage == "failover" or not has_own_worker:  # A failover loses records that the checks need.
        plan = replace(plan, feature_wave_s=0)
    print(f"Starting a {plan.minutes:g}-minute soak test on {options.storage} with seed {seed}.", flush=True)
    started_at, start = datetime.now(UTC), time.monotonic()
    with _directory(options.keep) as directory, _backend(options.storage, directory, rng, plan) as backend:
        workers = WorkerPool(
            command,
            plan.workers,
            environment=backend.environment,
            logs=directory,
            rng=rng,
            skew_s=plan.skew_s,
        )
        try:
            soak = Soak(backend, plan, workers, rng)
            drain_s = soak.run()
            soak.events.record("Worker did not exit after SIGTERM", workers.stop())
            snapshot = backend.driver.load()
            snapshot.faults.extend([*soak.events.faults, *workers.faults, *list_crashes(snapshot.effects)])
            during = None if options.allow_timeouts else backend.ownerless
            snapshot.faults.extend(list_timeouts(snapshot, during=during))
            standard, extended = features.split(snapshot)
            results = [*checks.run_checks(standard), *backend.run_final_checks()]
            if plan.feature_wave_s:
                results += checks.run_checks(extended, features.CHECKS | changes.CHECKS)
            if options.keep:
                save_evidence(snapshot, directory)
        finally:
            workers.kill_all()
        run = Run(
            storage=backend.name,
            seed=seed,
            plan=plan,
            command=(
                f"python -m soak --minutes {plan.minutes:g} --load {options.load:g} "
                f"--feature-load {options.feature_load:g} --storage {options.storage} "
                f"--workers {plan.workers} --outage {options.outage:g} "
                f"--seed {seed}{' --allow-timeouts' if options.allow_timeouts else ''}"
            ),
            started_at=started_at,
            elapsed_s=time.monotonic() - start,
            drain_s=drain_s,
            outages=soak.outages,
            events=soak.events.counts,
            kills=soak.kills,
            starts=workers.starts,
            notes=backend.notes,
        )
    text = format_report(run, snapshot, results)
    print(text)
    if options.report is not None:
        options.report.write_text(text)
    failed = sum(not result.passed for result in results)
    for violation in checks.describe_violations(results):
        print(f"FAILED soak/{options.storage} {violation}")
    print(f"{len(results) - failed} passed, {failed} failed")
    return 1 if failed else 0


@contextmanager
def _directory(keep: Path | None) -> Iterator[Path]:
    if keep is not None:
        keep.mkdir(parents=True, exist_ok=True)
        yield keep.resolve()
        return
    with tempfile.TemporaryDirectory(
        prefix="belay-soak-", dir="/var/tmp", ignore_cleanup_errors=True
    ) as name:
        yield Path(name)


@contextmanager
def _backend(storage: str, directory: Path, rng: random.Random, plan: Plan) -> Iterator[Backend]:
    from soak.backends import JournalBackend, PostgresBackend
    from soak.failover import FailoverBackend

    if storage == "journal":
        backend = JournalBackend(directory, rng, plan)
    else:
        backend = FailoverBackend(directory) if storage == "failover" else PostgresBackend(rng)
    with contextlib.closing(backend):
        yield backend


if __name__ == "__main__":
    sys.exit(main())
