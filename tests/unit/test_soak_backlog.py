"""Each check of the soak test with a backlog of one-call jobs detects its fault."""

from dataclasses import replace

import pytest

from soak.tenants.api import Api
from soak.tenants.backlog.checks import Call, Observations, describe_metrics, run_checks
from soak.tenants.records import Options, Request

pytestmark = pytest.mark.merge


@pytest.fixture
def seen():
    """A run with one request per second, a pause from 10 to 20, and two requests per second from 30."""
    times = [*range(10), *range(20, 30), *(half / 2 for half in range(60, 80))]
    requests = [Request(at, 0, number, 200) for number, at in enumerate(times)]
    requests.insert(10, Request(10, 0, 10, 429))
    calls = [
        Call(number=number, role="busy", tenant=0, enqueued_at=0, state="succeeded") for number in range(40)
    ]
    calls[11] = replace(calls[11], role="urgent", enqueued_at=9)
    calls[15] = replace(calls[15], role="new", enqueued_at=19)
    calls.append(Call(number=40, role="cancelled", tenant=0, enqueued_at=0, state="cancelled"))
    return Observations(
        options=Options(tenants=2, rate=1, outage=10),
        busy=(0, 40),
        cancelled_at=5,
        killed_at=25,
        deployment=(30, 30),
        requests=requests,
        calls=calls,
    )


def find_failures(seen):
    assert list(describe_metrics(seen))
    return [name for name, (passed, _) in run_checks(seen).items() if not passed]


def add_request(seen, at, number=0):
    seen.requests = sorted([*seen.requests, Request(at, 0, number, 200)], key=lambda request: request.at)


def test_correct_run_passes(seen):
    assert find_failures(seen) == []


@pytest.mark.parametrize(("at", "check"), [(3.5, "limit"), (35.2, "limit"), (15, "pause")])
def test_extra_request_is_detected(seen, at, check):
    add_request(seen, at)
    assert find_failures(seen) == [check]


def test_bursts_do_not_count_for_more_than_the_allowance(seen):
    seen.options = replace(seen.options, rate=4, period=4)
    seen.requests = [Request(at, 0, 0, 200) for at in (0, 4, 8) for _ in range(4)]
    assert (seen.get_use((0, 10)), seen.get_use((1, 7)), seen.get_use((10, 14))) == (1, 1, 0.5)


def test_raised_limit_must_be_used(seen):
    seen.requests = [replace(one, at=2 * one.at - 30) if one.at > 30 else one for one in seen.requests]
    assert find_failures(seen) == ["allowance"]


def test_late_urgent_job_is_detected(seen):
    seen.calls[11].enqueued_at = 8
    assert find_failures(seen) == ["urgent-jobs"]


@pytest.mark.parametrize(("enqueued_at", "failures"), [(6, []), (5, ["new-tenants"])])
def test_new_tenant_waits_for_one_round_and_one_period_of_calls(seen, enqueued_at, failures):
    seen.calls[15].enqueued_at = enqueued_at
    assert find_failures(seen) == failures


def test_unfinished_job_is_detected(seen):
    seen.calls[0].state = "ready"
    assert find_failures(seen) == ["jobs"]


def test_request_of_a_cancelled_job_is_detected(seen):
    add_request(seen, 45, 40)
    assert find_failures(seen) == ["jobs"]


def test_the_api_pauses_once():
    api = Api(Options())
    api.pause_s.value = 5
    responses = [api.respond(at, 0, 1) for at in (10, 12.5, 15, 16)]
    assert [(request.status, delay) for request, delay in responses] == [
        (429, 5),
        (429, 3),
        (200, 0),
        (200, 0),
    ]
