"""Each check of the soak test with tiers, quotas and caps detects its fault."""

from collections import Counter
from dataclasses import replace

import pytest

from soak.tenants.records import Options, Request
from soak.tenants.tiers.checks import Observations, Spend, describe_metrics, run_checks

pytestmark = pytest.mark.merge

ROUND = [0, 1, 1, 1, *[2] * 10]


def observe(requests, **changes):
    calls = Counter(request.tenant for request in requests)
    tokens = {tenant: sum(one.tokens for one in requests if one.tenant == tenant) for tenant in calls}
    spends = {tenant: Spend(30_000 * calls[tenant], tokens[tenant]) for tenant in calls}
    seen = Observations(
        options=Options(tenants=3, rate=15),
        phases={"running": (0, 14), "tokens": (14, 21), "calls": (21, 28)},
        raised_at=4,
        requests=requests,
        states=Counter(["succeeded", "at a cap"]),
        recorded=spends,
        usage=spends,
    )
    return replace(seen, **changes)


@pytest.fixture
def requests():
    """A round of 14 calls each second. Tenants 5 and 8 have one call in each of the first seven."""
    return [
        Request(second, tenant, 14 * second + index, 200, seconds=1, tokens=850)
        for second in range(28)
        for index, tenant in enumerate([*ROUND[:-2], 5, 8] if second < 7 else ROUND)
    ]


def find_failures(seen):
    assert list(describe_metrics(seen))
    return [name for name, (passed, _) in run_checks(seen).items() if not passed]


def test_correct_run_passes(requests):
    assert find_failures(observe(requests)) == []


@pytest.mark.parametrize(
    ("failure", "positions", "changes"),
    [
        ("calls", slice(18, 20), {"at": 0.5, "seconds": 0, "tokens": 0}),
        ("tokens", slice(0, 1), {"tokens": 1_000}),
        ("running", slice(0, 1), {"seconds": 1.5}),
        ("running-used", slice(None), {"seconds": 0.8}),
        ("weights", slice(-3, None), {"tenant": 0}),
        ("caps", slice(4, 5), {"tenant": 5}),
        ("caps", slice(-1, None), {"tenant": 8}),
    ],
)
def test_fault_in_the_ledger_is_detected(requests, failure, positions, changes):
    requests[positions] = [replace(request, **changes) for request in requests[positions]]
    assert find_failures(observe(requests)) == [failure]


def test_phases_whose_wrong_shares_cancel_out_are_detected(requests):
    for second in range(7):
        for index, tenant in (14 * (14 + second), 2), (14 * (21 + second) + 13, 0):
            requests[index] = replace(requests[index], tenant=tenant)
    assert find_failures(observe(requests)) == ["weights-tokens", "weights-calls"]


def test_tokens_beyond_an_estimate_are_allowed(requests):
    requests[:2] = replace(requests[0], tokens=5_000), replace(requests[1], tokens=500)
    assert find_failures(observe(requests)) == []


@pytest.mark.parametrize("field", ["recorded", "usage"])
def test_lost_charge_is_detected(requests, field):
    spends = observe(requests).usage | {0: Spend(0, 0)}
    assert find_failures(observe(requests, **{field: spends})) == ["usage"]


def test_frozen_job_is_detected(requests):
    assert find_failures(observe(requests, states=Counter(["succeeded", "at a cap", "paused"]))) == ["jobs"]
