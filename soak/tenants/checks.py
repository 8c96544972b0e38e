"""Check a finished run against the API's log and the jobs' times."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from soak.tenants.records import Options, Request, Run

MIN_USE = 0.85
MAX_START_S = 2.0

Period = tuple[float, float]


@dataclass(kw_only=True)
class JobRecord:
    """A job, which is unrelated to the API if it has no tenant.

    Attributes:
        items: The result of an importer.
        backoffs: The stored end of each backoff of the job or its steps that a 503 caused.
    """

    tenant: int | None
    enqueued_at: float
    state: str
    runs: list[Run]
    items: list[list[int]] | None = None
    backoffs: list[float] = field(default_factory=list)


@dataclass(kw_only=True)
class Observations:
    """Everything that the checks read.

    Attributes:
        busy: The period in which the busy tenants' pages had no end.
        problems: The keys of the problems at each time that they were read.
    """

    options: Options
    busy: Period
    killed_at: float
    outage: Period
    requests: list[Request]
    jobs: list[JobRecord]
    problems: dict[float, list[str]]

    @property
    def busy_jobs(self) -> list[JobRecord]:
        return [job for job in self.jobs if job.tenant is not None and job.tenant < self.options.tenants]

    @property
    def new_jobs(self) -> list[JobRecord]:
        return [job for job in self.jobs if job.tenant is not None and job.tenant >= self.options.tenants]

    @property
    def served(self) -> list[Request]:
        return [request for request in self.requests if request.status == 200]

    @property
    def recovered_at(self) -> float:
        """When the busy tenants' last backoff was due. A job that resumes late doesn't extend this."""
        return max([self.outage[1], *(until for job in self.busy_jobs for until in job.backoffs)])

    @property
    def healthy(self) -> dict[str, Period]:
        """The periods outside the outage and its backoffs."""
        return {
            "before the kill": (self.busy[0], self.killed_at),
            "after the kill": (self.killed_at, self.outage[0]),
            "after the backoffs": (min(self.recovered_at, self.busy[1]), self.busy[1]),
        }

    def get_use(self, *periods: Period) -> float:
        """Return the share of the allowance that returned pages. Per key, only the busy tenants' quotas count."""
        options = self.options
        times = [item.at for item in self.served if not options.per_key or item.tenant < options.tenants]
        used = sum(start <= at < end for at in times for start, end in periods)
        per_second = options.rate / options.period * (options.tenants if options.per_key else 1)
        seconds = sum(end - start for start, end in periods)
        return used / (per_second * seconds) if seconds > 0 else 0


def run_checks(seen: Observations) -> dict[str, tuple[bool, str]]:
    """Return whether each check passed, and its measurements."""
    return {
        "limit": _check_limit(seen),
        "allowance": _check_allowance(seen),
        "jobs": _check_jobs(seen),
        "pages": _check_pages(seen),
        "problem": _check_problem(seen),
        "unrelated-jobs": _check_starts([job for job in seen.jobs if job.tenant is None]),
        "new-tenants": _check_starts(seen.new_jobs),
    }


def _check_limit(seen: Observations) -> tuple[bool, str]:
    options, arrivals = seen.options, defaultdict(list)
    for request in seen.requests:
        arrivals[options.get_key(request.tenant)].append(request.at)
    counts = [
        number - bisect_right(times, at - options.period)
        for times in arrivals.values()
        for number, at in enumerate(times, 1)
    ]
    peak, statuses = max(counts, default=0), Counter(request.status for request in seen.requests)
    text = f"at most {peak} of {options.rate} requests in {options.period} s; {describe_counts(statuses)}"
    return 0 < peak <= options.rate, text


def _check_allowance(seen: Observations) -> tuple[bool, str]:
    use = seen.get_use(*seen.healthy.values())
    parts = ", ".join(f"{_describe_use(seen, period)} {name}" for name, period in seen.healthy.items())
    return use >= MIN_USE, f"{use:.1%} used: {parts}"


def _check_jobs(seen: Observations) -> tuple[bool, str]:
    states = Counter(job.state for job in seen.jobs)
    return set(states) == {"succeeded"}, describe_counts(states)


def _check_pages(seen: Observations) -> tuple[bool, str]:
    served = {(request.tenant, request.page) for request in seen.served}
    last_pages = {request.tenant: request.page for request in seen.served if request.is_last}
    wrong = []
    for job in seen.busy_jobs + seen.new_jobs:
        pages = [(job.tenant, page + 1) for page in range(last_pages.get(job.tenant, 0))]
        if not pages or not served.issuperset(pages) or job.items != [list(page) for page in pages]:
            wrong.append(job.tenant)
    text = f"{len(served)} pages, {len(seen.served) - len(served)} fetched again"
    return not wrong, f"{text}; wrong or incomplete for tenants {wrong}" if wrong else text


def _check_problem(seen: Observations) -> tuple[bool, str]:
    start, end = seen.outage
    failing = {at: any(key.startswith("failing:") for key in keys) for at, keys in seen.problems.items()}
    before = [is_failing for at, is_failing in failing.items() if at < start]
    if before and before[-1]:
        return False, "jobs were already reported as failing before the outage"
    shown = [at for at, is_failing in failing.items() if is_failing and start <= at < end]
    if not shown:
        return False, "not reported during the outage"
    readings = sum(shown[0] <= at < end for at in failing)
    return (
        True,
        f"reported after {shown[0] - start:.1f} s, and in {len(shown)} of {readings} readings from then on",
    )


def _check_starts(jobs: Sequence[JobRecord]) -> tuple[bool, str]:
    delays = [job.runs[0].at - job.enqueued_at if job.runs else math.inf for job in jobs]
    return _get_percentile(delays, 95) <= MAX_START_S, f"time to start: {describe_delays(delays)}"


def describe_metrics(seen: Observations) -> Iterator[str]:
    """Yield the measurements that have no target."""
    first = {request.tenant: request.at for request in reversed(seen.requests)}
    delays = [first.get(job.tenant, math.inf) - job.enqueued_at for job in seen.new_jobs]
    yield f"New tenants' time to their first request: {describe_delays(delays)}"

    served = seen.served
    pages = [[request.at for request in served if request.tenant == job.tenant] for job in seen.busy_jobs]
    runs = [run.at for job in seen.busy_jobs for run in job.runs]
    yield f"Pages per busy tenant: {min(map(len, pages))} to {max(map(len, pages))}"
    yield f"Their runs per page: {len(runs) / max(sum(map(len, pages)), 1):.3f} ({len(runs)} runs)"
    for name, period in seen.healthy.items():
        gap = max(_find_longest_gap(times, period) for times in pages)
        yield f"Longest gap between a tenant's pages {name}: {gap:.1f} s"

    drain = (seen.busy[1], max([seen.busy[1], *(at for times in pages for at in times)]))
    yield f"Allowance used during the backoffs after the outage: {_describe_use(seen, (seen.outage[1], seen.recovered_at))}"
    yield f"Allowance used while the imports finished: {_describe_use(seen, drain)}"
    yield f"Problems reported: {describe_counts(Counter(key for keys in seen.problems.values() for key in keys))}"


def _find_longest_gap(times: Sequence[float], period: Period) -> float:
    start, end = period
    return max(later - at for at, later in pairwise([start, *(at for at in times if start < at < end), end]))


def _get_percentile(values: Sequence[float], percent: int) -> float:
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1] if values else math.inf


def describe_delays(delays: Sequence[float]) -> str:
    median, high, longest = (_get_percentile(delays, percent) for percent in (50, 95, 100))
    return f"median {median:.2f} s, p95 {high:.2f} s, longest {longest:.2f} s ({len(delays)} jobs)"


def _describe_use(seen: Observations, period: Period) -> str:
    return f"{seen.get_use(period):.1%} for {period[1] - period[0]:.0f} s"


def describe_counts(counts: Counter) -> str:
    return ", ".join(f"{count} × {name}" for name, count in sorted(counts.items())) or "none"
