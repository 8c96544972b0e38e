"""Each check of the tenants' soak test detects its fault, and the test's API enforces its limit."""

from dataclasses import replace

import pytest

from soak.tenants.api import Api
from soak.tenants.checks import JobRecord, Observations, describe_metrics, run_checks
from soak.tenants.records import Options, Request, Run

pytestmark = pytest.mark.merge


def make_job(tenant, pages=0, delay_s=0.1):
    items = [[tenant, page + 1] for page in range(pages)]
    return JobRecord(tenant=tenant, enqueued_at=0, state="succeeded", runs=[Run(delay_s, 1)], items=items)


@pytest.fixture
def seen():
    """A run with one request per second, an outage from 10 to 20, and a backoff until 30."""
    times = [*range(10), *range(30, 40)]
    requests = [Request(at, 0, page, 200, page == 20) for page, at in enumerate(times, 1)]
    return Observations(
        options=Options(tenants=1, rate=1),
        busy=(0, 40),
        killed_at=5,
        outage=(10, 20),
        requests=[*requests, Request(40, 1, 1, 200, True)],
        jobs=[replace(make_job(0, 20), backoffs=[12, 30]), make_job(1, 1), make_job(None)],
        problems={5: [], 15: ["failing:import"]},
    )


def find_failures(seen):
    assert list(describe_metrics(seen))
    return [name for name, (passed, _) in run_checks(seen).items() if not passed]


@pytest.mark.parametrize("status", [200, 429, 503])
def test_every_request_counts_toward_its_limit(seen, status):
    seen.requests.insert(10, Request(9.99, 1, 1, status))
    assert find_failures(seen) == ["limit"]
    seen.options = replace(seen.options, per_key=True)
    assert find_failures(seen) == []


def test_only_the_busy_tenants_recorded_backoffs_excuse_an_unused_allowance(seen):
    seen.jobs[0].backoffs = [27]
    assert find_failures(seen) == []
    seen.jobs[0].backoffs, seen.jobs[1].backoffs = [26], [30]
    assert find_failures(seen) == ["allowance"]


@pytest.mark.parametrize("state", ["failed", "ready"])
def test_every_job_must_succeed(seen, state):
    seen.jobs[2].state = state
    assert find_failures(seen) == ["jobs"]


@pytest.mark.parametrize("index", [3, 19])
@pytest.mark.parametrize("source", ["result", "log"])
def test_a_missing_page_is_detected(seen, source, index):
    del (seen.requests if source == "log" else seen.jobs[0].items)[index]
    assert find_failures(seen) == ["pages"]


@pytest.mark.parametrize(
    "problems", [{15: ["no-workers"]}, {25: ["failing:a"]}, {5: ["failing:a"], 15: ["failing:a"]}]
)
def test_the_outage_must_cause_a_problem(seen, problems):
    seen.problems = problems
    assert find_failures(seen) == ["problem"]


@pytest.mark.parametrize(("tenant", "check"), [(None, "unrelated-jobs"), (1, "new-tenants")])
def test_one_job_in_twenty_may_start_late(seen, tenant, check):
    seen.jobs += [make_job(tenant, 1, delay_s) for delay_s in [2] * 18 + [2.1]]
    assert find_failures(seen) == []
    seen.jobs[-2].runs = []
    assert find_failures(seen) == [check]
    seen.jobs = [job for job in seen.jobs if job.tenant != tenant]
    assert find_failures(seen) == [check]


def test_the_api_has_a_sliding_window():
    api = Api(Options(rate=2, period=10))
    responses = [api.respond(at, 0, 1) for at in (9, 8, 11.5, 18, 18.5)]
    assert [request.status for request, _ in responses] == [200, 200, 429, 200, 429]
    assert [retry_after for _, retry_after in responses] == [0, 0, 7, 0, 1]
