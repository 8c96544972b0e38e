"""Writing acks and claiming jobs in one operation (§6, §7)."""

from dataclasses import replace

import pytest

from django_belay.contract.job import Lease
from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import Applied, ClaimRound, Demand
from tests.behaviour.operations import LEASE_TTL, add, add_running, get_states, make_ack


def ack_and_claim(store, clock, acks, **options):
    round_ = ClaimRound(leased_by="node:2:1", lease_until=clock.now() + LEASE_TTL)
    return store.ack_and_claim(
        acks, round_, demands=[Demand(queue="default", take=2)], now=clock.now(), **options
    )


def test_acks_are_stored_and_jobs_are_claimed_in_order(store, clock):
    first, second = add_running(store, clock, 2)
    normal, left = add(store, clock, 2)
    [urgent] = add(store, clock, priority=-1)
    add(store, clock, queue="limited")
    acks = [make_ack(second, Succeeded(b"8")), make_ack(first, Succeeded(b"7"))]

    results, claimed = ack_and_claim(store, clock, acks, limited=["limited", "empty"])

    assert results == [Applied(second.id, "succeeded"), Applied(first.id, "succeeded")]
    assert (store.get_job(first.id).result, store.get_job(second.id).result) == (b"7", b"8")
    assert ([job.id for job in claimed.jobs], claimed.claimable) == ([urgent, normal], ("limited",))
    assert get_states(store, [urgent, normal, left]) == ["running", "running", "ready"]


@pytest.mark.parametrize("change", [{"attempt": 2}, {"leased_by": "other:1:1"}])
def test_acks_are_fenced(store, clock, change):
    stale, held = add_running(store, clock, 2)

    results, claimed = ack_and_claim(store, clock, [make_ack(replace(stale, **change)), make_ack(held)])

    assert [isinstance(result, Applied) for result in results] == [False, True]
    assert (get_states(store, [stale.id, held.id]), claimed.jobs) == (["running", "succeeded"], [])


def test_log_is_stored_only_with_its_ack(store, clock):
    stale, replaced, new, silent = jobs = add_running(store, clock, 4)
    store.put_logs([Lease.from_job(replaced)], ["earlier"], now=clock.now())
    acks = [make_ack(replace(stale, attempt=2)), *map(make_ack, (replaced, new, silent))]

    ack_and_claim(store, clock, acks, logs={ack.lease: {"lines": ['"ë\\']} for ack in acks[:3]})

    assert store.get_logs([job.id for job in jobs]) == [None, *[{"lines": ['"ë\\']}] * 2, None]


def test_claim_goes_on_without_a_log_that_is_rejected(store, clock, connection):
    [finished], [ready] = add_running(store, clock, 1), add(store, clock)
    ack = make_ack(finished)

    results, claimed = ack_and_claim(store, clock, [ack], logs={ack.lease: "\0"})

    assert (results, [job.id for job in claimed.jobs]) == ([None], [ready])
    assert get_states(store, [finished.id, ready]) == ["running", "running"]
