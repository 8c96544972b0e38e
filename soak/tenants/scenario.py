"""Enqueue the jobs, inject the faults and collect the observations. Import this after Django is set up."""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

from django_belay import JobHandle, client
from django_belay.contract.state import State
from django_belay.problems import find_problems
from django_belay.records.reserved import RETRY
from soak.tenants import jobs
from soak.tenants.api import Api
from soak.tenants.checks import JobRecord, Observations
from soak.tenants.records import Options, Request, Run, read
from soak.tenants.site import TIMEOUT_S, kill_worker
from soak.workers import WorkerPool

#: The time between unrelated jobs. It is not a factor of a second, so they arrive in all parts of a period.
TICK_S = 0.47
NEW_TENANT_TICKS = 9
PROBLEM_TICKS = 2
PROGRESS_TICKS = 20


class Scenario:
    def __init__(self, options: Options, api: Api, workers: WorkerPool, directory: Path) -> None:
        self._options = options
        self._api = api
        self._workers = workers
        self._directory = directory
        self._jobs: list[tuple[JobHandle, int | None, float]] = []
        self._problems: dict[float, list[str]] = {}
        self._tenants = self._ticks = 0
        self._started_at = math.inf

    def run(self) -> Observations:
        options = self._options
        self._started_at = time.time()
        for _ in range(options.tenants):
            self._add_tenant()
        self._run_phase("importing", options.phase)
        killed_at = time.time()
        kill_worker(self._workers, self._directory)
        self._run_phase("after a kill", options.phase)

        down_at = time.time()
        self._api.is_down.value = True
        self._run_phase("outage", options.outage)
        self._api.is_down.value = False
        up_at = time.time()
        self._run_phase(
            "backoffs", TIMEOUT_S, until=lambda: self._have_all_resumed(up_at) or _has_job("failed")
        )
        self._run_phase("recovered", options.phase)

        ending_at = time.time()
        self._api.is_ending.value = True
        self._run_phase("finishing", TIMEOUT_S, until=lambda: not _has_job("ready", "running", "awaiting"))
        return Observations(
            options=options,
            busy=(self._started_at, ending_at),
            killed_at=killed_at,
            outage=(down_at, up_at),
            jobs=self._read_jobs(),
            requests=read(self._directory, Request),
            problems=self._problems,
        )

    def _run_phase(self, name: str, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        self._show_progress(name)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not until():
            self._ticks += 1
            self._workers.restart_exited()
            if not self._api.is_ending.value:
                now = time.time()
                self._jobs.append((jobs.unrelated.enqueue(), None, now))
                if self._ticks % NEW_TENANT_TICKS == 0:
                    self._add_tenant()
            if self._ticks % PROBLEM_TICKS == 0:
                self._problems[time.time()] = [problem.key for problem in find_problems()]
            if self._ticks % PROGRESS_TICKS == 0:
                self._show_progress(name)
            time.sleep(TICK_S)

    def _add_tenant(self) -> None:
        tenant, now = self._tenants, time.time()
        is_async = {"sync": False, "async": True, "both": tenant % 2 == 1}[self._options.importers]
        importer = jobs.aimport_pages if is_async else jobs.import_pages
        self._jobs.append((importer.enqueue(tenant), tenant, now))
        self._tenants += 1

    def _have_all_resumed(self, since: float) -> bool:
        requests = read(self._directory, Request)
        resumed = {request.tenant for request in requests if request.at > since and request.status == 200}
        return resumed.issuperset(range(self._options.tenants))

    def _show_progress(self, phase: str) -> None:
        statuses = Counter(request.status for request in read(self._directory, Request))
        print(
            f"{time.time() - self._started_at:4.0f} s  {phase:12}  jobs: {len(self._jobs)}, "
            f"pages: {statuses[200]}, 429s: {statuses[429]}, 503s: {statuses[503]}",
            flush=True,
        )

    def _read_jobs(self) -> list[JobRecord]:
        runs = defaultdict(list)
        for run in read(self._directory, Run):
            runs[run.job_id].append(run)
        records = []
        for handle, tenant, enqueued_at in self._jobs:
            handle.refresh()
            record = JobRecord(
                tenant=tenant, enqueued_at=enqueued_at, state=handle.state, runs=runs[handle.id]
            )
            if tenant is not None:
                record.items = handle.result(0) if handle.state == "succeeded" else None
                record.backoffs = _read_backoffs(handle, record.runs)
            records.append(record)
        return records


def _has_job(*states: State) -> bool:
    return bool(client.list_jobs(states=states, limit=1))


def _read_backoffs(handle: JobHandle, runs: list[Run]) -> list[float]:
    """Return when each backoff after a 503 was due. Waits for the rate limit or for a slot are not backoffs."""
    name = jobs.ApiUnavailable.__name__
    backoffs = [
        datetime.fromisoformat(step.value["until"]).timestamp()
        for step in handle.steps()
        if step.name.startswith(RETRY) and name in str(step.value["error"])
    ]
    # The first run after a failed attempt still has that attempt's backoff as its due time.
    due_times = {run.errors: run.ready_at for run in reversed(runs)}
    for number, error in enumerate(handle.job.errors, 1):
        if name in error.get("type", "") and number in due_times:
            backoffs.append(due_times[number])
    return backoffs
