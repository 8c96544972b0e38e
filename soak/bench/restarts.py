"""Measure a site on SQLite and the journal while its worker and the journal owner are restarted and killed.

The exit status is 1 if a request fails or is more than 0.5 s slower than usual, or if a call is lost, doubled
or delivered without a commit. See docs/internals/benchmarks.md.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shlex
import shutil
import signal
import sqlite3
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

from soak.bench.history import make_history
from soak.owners import find_owner, kill_all_owners
from soak.web.calls import QUEUE, audit_calls, have_jobs_finished, read_rows
from soak.web.server import Site
from soak.web.traffic import Traffic
from soak.workers import WorkerPool

MAX_DELAY_S: Final = 0.5
BASELINE_S: Final = 10
#: How long the traffic continues after the journal is served again.
RECOVERY_S: Final = 5
TIMEOUT_S: Final = 600
OWNERSHIPS: Final = ("default", "dedicated")


class Deployment:
    """A site, a worker and possibly a dedicated owner. Like a service manager, it restarts the last two."""

    def __init__(self, directory: Path, stack: ExitStack, *, is_dedicated: bool) -> None:
        self._journal = directory / "belay"
        self._log = directory / "django.log"
        environment = self._make_environment(directory, is_dedicated=is_dedicated)
        stack.callback(kill_all_owners, self._journal)
        self.site = stack.enter_context(closing(Site(directory, environment)))
        self._services: list[WorkerPool] = []
        for command in [*(["belay_journal serve"] if is_dedicated else []), "belay_worker"]:
            service = WorkerPool(
                f"{shlex.quote(sys.executable)} -m django {command}",
                1,
                environment=environment,
                logs=directory,
                rng=random.Random(),
                skew_s=0,
            )
            stack.callback(service.kill_all)
            self._services.append(service)
            self.wait_for("an owner", partial(self._has_started, service))
        self._worker = self._services[-1]
        self.site.start()

    def _make_environment(self, directory: Path, *, is_dedicated: bool) -> dict[str, str]:
        database = {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": str(directory / "db.sqlite3"),
            "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 30},
        }
        options = {"directory": str(self._journal), "validated_filesystem": True}
        if is_dedicated:
            options["dedicated_owner"] = True
        belay = {
            "STORAGE": {"BACKEND": "django_belay.storage.journal", "OPTIONS": options},
            "QUEUES": {QUEUE: 10, "default": 1, "children": 1, "flow": 1, "features": 1},
            "RETENTION": {"succeeded": None},  # The jobs of a reused store can have any age.
        }
        return {
            "DJANGO_SETTINGS_MODULE": "soak.bench.restarts_settings",
            "BELAY_BENCH_DATABASE": json.dumps(database),
            "BELAY_BENCH_OPTIONS": json.dumps(belay),
            "BELAY_BENCH_LOG_FILE": str(self._log),
        }

    def _has_started(self, service: WorkerPool) -> bool:
        if service.starts > 1:
            raise SystemExit(f"A service did not start:\n{self._log.with_name('worker-0.log').read_text()}")
        return find_owner(self._journal) is not None

    def wait_for(self, name: str, condition: Callable[[], object], interval_s: float = 0.1) -> None:
        started_at = reported_at = time.monotonic()
        while not condition():
            if (now := time.monotonic()) - started_at > TIMEOUT_S:
                raise SystemExit(f"Timed out waiting for {name}:\n{self._log.read_text()[-4000:]}")
            if now - reported_at > 15:
                reported_at = now
                print(f"  Waiting for {name} ({now - started_at:.0f} s).", flush=True)
            for service in self._services:
                service.restart_exited()
            time.sleep(interval_s)

    def run_for(self, seconds: float) -> None:
        """Wait for an owner, and then keep the services running for the given time."""
        self.wait_for("an owner", lambda: find_owner(self._journal))
        end = time.monotonic() + seconds
        self.wait_for("an owner", lambda: time.monotonic() > end and find_owner(self._journal))

    def stop_worker(self, *, kill: bool) -> None:
        starts = self._worker.starts
        (self._worker.kill_all if kill else self._worker.terminate)()
        self.wait_for("the worker to exit", lambda: self._worker.starts > starts)

    def stop_owner(self, *, kill: bool) -> None:
        pid = find_owner(self._journal)
        assert pid is not None
        os.kill(pid, signal.SIGKILL if kill else signal.SIGTERM)
        self.wait_for("the owner to exit", lambda: find_owner(self._journal) != pid)

    def count_openings(self) -> int:
        return self._log.read_text().count("now owns the journal")

    def count_indexed_jobs(self) -> int:
        try:
            return int(read_rows(self._journal / "index.sqlite3", "SELECT count(*) FROM belay_jobs")[0][0])
        except sqlite3.OperationalError:  # The index does not exist yet.
            return 0


def measure(directory: Path, jobs: int, *, is_dedicated: bool) -> bool:
    """Send traffic during each fault in turn, print the results, and return whether they are acceptable."""
    with ExitStack() as stack:
        deployment = Deployment(directory, stack, is_dedicated=is_dedicated)
        site = deployment.site
        deployment.wait_for("the index", lambda: deployment.count_indexed_jobs() >= jobs, 1)
        traffic = Traffic(site, random.Random(0))
        traffic.start()
        stack.callback(traffic.stop)
        deployment.run_for(BASELINE_S)
        usual_s = statistics.median(response.duration_s for response in site.responses)
        slowest_s = max(response.duration_s for response in site.responses)
        print(f"  No faults. Slowest request: {slowest_s:.3f} s", flush=True)
        faults = {
            "Worker restarted": partial(deployment.stop_worker, kill=False),
            "Worker killed": partial(deployment.stop_worker, kill=True),
            "Owner restarted": partial(deployment.stop_owner, kill=False),
            "Owner killed": partial(deployment.stop_owner, kill=True),
        }
        for label, inject in faults.items():
            openings, answered = deployment.count_openings(), len(site.responses)
            inject()
            deployment.run_for(RECOVERY_S)
            slowest_s = max((response.duration_s for response in site.responses[answered:]), default=0)
            print(
                f"  {label}. Store openings: {deployment.count_openings() - openings}, "
                f"slowest request: {slowest_s:.3f} s",
                flush=True,
            )
        traffic.stop()
        responses = list(site.responses)
        deployment.wait_for("the last request", lambda: site.request("close").status == 200, 1)
        deployment.wait_for("the jobs to finish", lambda: have_jobs_finished(directory), 1)
        audit = audit_calls(directory, traffic.calls)
    failures = {
        "Server errors": sum(response.is_error for response in responses),
        "Lost calls": len(audit.lost),
        "Doubled calls": len(audit.doubled),
        "Calls that arrived without a commit": len(audit.uncommitted),
        f"Requests more than {MAX_DELAY_S} s slower than usual": sum(
            response.duration_s > usual_s + MAX_DELAY_S for response in responses
        ),
    }
    plain_s = max(response.duration_s for response in responses if response.page == "home")
    results = {
        "Requests": len(responses),
        "Calls": len(traffic.calls),
        "Rollbacks": sum(call.rolls_back for call in traffic.calls),
        **failures,
        "Usual latency (the median before the faults)": f"{usual_s:.3f} s",
        "Slowest request": f"{max(response.duration_s for response in responses):.3f} s",
        "Slowest page without jobs": f"{plain_s:.3f} s",
        "Store openings, including the first": deployment.count_openings(),
    }
    for line in [*(f"{label}: {value}" for label, value in results.items()), *audit.describe()[:10]]:
        print(f"  {line}", flush=True)
    return not any(failures.values())


def seed_store(cache: Path, jobs: int) -> Path:
    """Return a journal directory with this many finished jobs, creating it unless the cache has one."""
    seeded = cache / f"{jobs}-jobs"
    if not seeded.exists():
        print(f"Creating {jobs:,} finished jobs.", flush=True)
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as name:
            make_history(Path(name, "belay/store"), core=jobs - jobs // 10, extended=jobs // 10)
            Path(name, "belay").rename(seeded)
    return seeded


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=150_000, help="retained jobs (default: 150000)")
    parser.add_argument("--ownership", choices=OWNERSHIPS, help="measure only this one (default: both)")
    parser.add_argument("--reuse", type=Path, help="save the seeded store in this directory, or reuse it")
    parser.add_argument("--keep", type=Path, help="keep the logs and data in this new directory")
    options = parser.parse_args(argv)
    if options.jobs < 0:
        parser.error("--jobs must not be negative.")
    if options.keep and options.keep.exists():
        parser.error(f"--keep must name a new directory, but {options.keep} exists.")
    passed = True
    with tempfile.TemporaryDirectory(prefix="belay-bench-", dir="/var/tmp") as name:
        root = (options.keep or Path(name)).resolve()
        seeded = seed_store((options.reuse or Path(name)).resolve(), options.jobs)
        for ownership in [options.ownership] if options.ownership else OWNERSHIPS:
            print(
                f"{ownership.capitalize()} ownership, {options.jobs:,} retained jobs, "
                f"{os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}:",
                flush=True,
            )
            shutil.copytree(seeded, root / ownership / "belay")
            passed &= measure(root / ownership, options.jobs, is_dedicated=ownership == "dedicated")
    print("Passed." if passed else "FAILED.")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
