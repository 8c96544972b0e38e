"""Keep each tier's backlog full, kill workers and collect the observations. Import this after Django is set up."""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from django_belay import client, get_job, rates
from soak.tenants.records import Options, Request, read
from soak.tenants.site import TIMEOUT_S, kill_worker
from soak.tenants.tiers import jobs
from soak.tenants.tiers.checks import CAPS, MAX_CALLS, Observations, Spend, list_capped_tenants
from soak.tenants.tiers.provider import PHASES, PRICE, WEIGHTS, Provider, get_tier
from soak.workers import WorkerPool

#: The unfinished jobs that each tier keeps. The lightest has the jobs with the most calls.
BACKLOGS = {"free": 8, "pro": 24, "enterprise": 70}
CALLS = {"free": (3, MAX_CALLS), "pro": (1, 3), "enterprise": (1, 2)}
BATCH = 6
TICK_S = 2.0
WARM_UP_S = 10


class Scenario:
    def __init__(self, options: Options, provider: Provider, workers: WorkerPool, directory: Path) -> None:
        self._options, self._provider, self._workers, self._directory = options, provider, workers, directory
        self._ids: list[int] = []
        self._functions = itertools.cycle([jobs.research, jobs.aresearch])
        self._questions = itertools.count()
        self._tenants = {
            tier: itertools.cycle([tenant for tenant in range(options.tenants) if get_tier(tenant) == tier])
            for tier in WEIGHTS
        }

    def run(self) -> Observations:
        options, phases, raised_at = self._options, {}, math.inf
        self._put_caps(0)
        for tenant in list_capped_tenants(options):
            self._add(get_tier(tenant), [tenant] * int(CAPS[-1] / PRICE))
        self._wait(WARM_UP_S, self._fill_backlogs)
        for self._provider.phase.value, phase in enumerate(PHASES):
            print(f"The tightest quota: {phase.quota}", flush=True)
            started_at = time.time()
            self._wait(options.phase / 2, self._fill_backlogs)
            kill_worker(self._workers, self._directory)
            if phase is PHASES[0]:
                raised_at = time.time()
                self._put_caps(1)
            self._wait(options.phase / 2, self._fill_backlogs)
            phases[phase.quota] = (started_at, time.time())
        print("Finishing", flush=True)
        self._wait(TIMEOUT_S, lambda: not self._count_unfinished())
        return self._observe(phases, raised_at)

    def _wait(self, seconds: float, tick: Callable[[], bool | None]) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not tick():
            self._workers.restart_exited()
            time.sleep(TICK_S)

    def _put_caps(self, index: int) -> None:
        for tenant in list_capped_tenants(self._options):
            rates.put("plan", key=tenant, usd=CAPS[index])

    def _count_unfinished(self) -> Counter[str]:
        """Count each tier's jobs, other than those of the capped tenants."""
        found = (one.job for one in client.list_jobs(states=["ready", "running", "awaiting"], limit=1_000))
        return Counter(job.queue for job in found if job.input["tenant"] < self._options.tenants)

    def _fill_backlogs(self) -> None:
        """Add whole batches, since the driver can't keep up with the workers if it enqueues one job at a time."""
        for tier, missing in (Counter(BACKLOGS) - self._count_unfinished()).items():
            self._add(tier, list(itertools.islice(self._tenants[tier], missing + BATCH)))

    def _add(self, tier: str, tenants: list[int]) -> None:
        inputs = [
            {"tenant": tenant, "questions": list(itertools.islice(self._questions, calls))}
            for tenant, calls in zip(tenants, itertools.cycle(CALLS[tier]))
        ]
        self._ids += next(self._functions).using(queue=tier).enqueue_many(inputs).ids

    def _observe(self, phases: dict[str, tuple[float, float]], raised_at: float) -> Observations:
        recorded: dict[int, Spend] = {}
        states = Counter[str]()
        for handle in map(get_job, self._ids):
            tenant, steps = handle.job.input["tenant"], handle.steps()
            usd_micros, tokens = recorded.get(tenant, (0, 0))
            recorded[tenant] = Spend(
                usd_micros + int(sum(step.usd for step in steps) * 1_000_000),
                tokens + sum(step.tokens for step in steps),
            )
            is_held = tenant >= self._options.tenants and handle.state == "ready"
            states["at a cap" if is_held else handle.state] += 1
        usage = {tenant: rates.get_usage("plan", key=tenant) for tenant in recorded}
        return Observations(
            options=self._options,
            phases=phases,
            raised_at=raised_at,
            requests=read(self._directory, Request),
            states=states,
            recorded=recorded,
            usage={tenant: Spend(cost.usd_micros, cost.tokens) for tenant, cost in usage.items()},
        )
