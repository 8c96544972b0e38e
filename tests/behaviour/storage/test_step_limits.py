"""The units, tickets and pauses of a step's rate limit, and the units that a retry takes from its queue."""

import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from unittest import mock

import pytest

from django_belay._compat.psycopg import BoundedConnection
from django_belay.contract.admission import Rate
from django_belay.records.quotas import Quota
from django_belay.records.slices import RATE_TTL, hash_key, to_ms
from django_belay.records.step_limits import StepLimit, make_ticket

LIMIT = StepLimit(name="crm", key_hash=hash_key(""), quotas=(Quota(allowed=2, period_s=10),))
BOTH = StepLimit.from_rates("crm", [*LIMIT.quotas, Quota(allowed=5, period_s=3600)], LIMIT.key_hash)
SECOND = timedelta(seconds=1)


def take(store, clock, ticket=None, lifetime_s=0, limit=LIMIT):
    ticket = ticket or make_ticket(1, clock.now())
    return store.take_step_unit([limit], ticket, lifetime_s=lifetime_s, now=clock.now())


def test_no_period_exceeds_the_limit_and_a_refusal_says_when_there_is_room(store, clock):
    rng, starts = random.Random(1), []
    for _ in range(15):
        clock.advance(timedelta(milliseconds=rng.randrange(6000)))
        if refusal := take(store, clock):
            due = refusal.find_room(LIMIT, 1, clock.now())
            clock.set(due - timedelta(milliseconds=1))
            assert take(store, clock)
            clock.set(due)
            assert take(store, clock) is None
        starts.append(clock.now())
    assert (
        10.5 * SECOND
        < min(late - early for early, late in zip(starts, starts[2:], strict=False))
        <= LIMIT.cycle
    )


def test_call_takes_a_unit_of_all_quotas_or_of_none(store, clock):
    began, starts = clock.now(), []
    for _ in range(7):
        if refusal := take(store, clock, limit=BOTH):
            assert all(take(store, clock, limit=BOTH) for _ in range(5))
            clock.set(refusal.find_room(BOTH, 1, clock.now()))
            assert take(store, clock, limit=BOTH) is None
        starts.append((clock.now() - began) // SECOND)
    assert [second // 10 for second in starts[:5]] == [0, 0, 1, 1, 2]
    assert all(3600 < second < 3650 for second in starts[5:])


def test_quota_of_a_list_shares_its_units_with_the_same_quota_alone(store, one_owner, clock):
    with ThreadPoolExecutor(8) as pool:
        assert (
            list(pool.map(lambda limit: take(store, clock, limit=limit), [LIMIT, BOTH] * 8)).count(None) == 2
        )


def test_concurrent_callers_share_the_limit(store, one_owner, clock):
    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(lambda _: take(store, clock), range(16))).count(None) == 2


def test_unit_is_left_for_each_earlier_ticket_until_it_expires(store, clock):
    first, second, third = (make_ticket(job_id, clock.now()) for job_id in (1, 2, 3))
    assert (take(store, clock), take(store, clock)) == (None, None)
    refusals = [take(store, clock, ticket, 20) for ticket in (first, second, third)]
    due = [refusal.find_room(LIMIT, 1, clock.now()) for refusal in refusals]
    assert due == [due[0], due[0], due[0] + LIMIT.cycle]
    clock.set(due[0])
    assert take(store, clock, second) is None
    assert take(store, clock, third).ahead == 1
    clock.advance(10 * SECOND)
    assert take(store, clock, third) is None


def test_renewed_or_replaced_ticket_counts_once(store, clock):
    first, second, last = (make_ticket(job_id, clock.now()) for job_id in (1, 2, 3))
    assert (take(store, clock), take(store, clock)) == (None, None)
    assert [take(store, clock, first, seconds).ahead for seconds in (20, 20, 21)] == [0, 0, 0]
    assert take(store, clock, last).ahead == 1
    assert store.take_step_unit([LIMIT], second, lifetime_s=20, replaces=first, now=clock.now()).ahead == 0
    assert take(store, clock, last).ahead == 1


def test_pause_applies_to_one_limit_and_key(store, clock):
    until = clock.now() + 3600 * SECOND
    store.debit_counters(
        [(LIMIT.pause_bucket, to_ms(at), 1) for at in (until, until - SECOND)], now=clock.now()
    )
    assert take(store, clock).find_room(LIMIT, 1, clock.now()) == until
    for other in replace(LIMIT, name="mail"), replace(LIMIT, key_hash=hash_key("north")):
        assert take(store, clock, limit=other) is None
    clock.set(until)
    assert take(store, clock) is None


def test_ticket_is_pruned_only_after_it_has_expired(store, clock):
    assert [take(store, clock, lifetime_s=1000) for _ in range(3)][-1]
    pruned = []
    for _ in range(3):
        clock.advance(400 * SECOND)
        pruned.append(store.prune_rate(older_than=clock.now() - RATE_TTL))
    assert pruned == [1, 0, 1]


@pytest.mark.parametrize("limit", [LIMIT, BOTH], ids=["one quota", "two quotas"])
def test_taking_a_unit_is_one_round_trip(postgres_store, clock, limit):
    take(postgres_store, clock)
    run_commands = BoundedConnection.run_commands
    with mock.patch.object(BoundedConnection, "run_commands", autospec=True, side_effect=run_commands) as spy:
        assert take(postgres_store, clock, limit=limit) is None
    assert spy.call_count == 1


@pytest.mark.parametrize("flags", [{}, {"strict": True}, {"strict": True, "per_key": True}])
def test_retry_takes_the_estimate_from_its_queue(store, clock, flags):
    rate = Rate(allowed=7, period_s=60, estimate=3, **flags)
    taken = [store.take_queue_units("api", rate, key, now=clock.now()) for key in "aaab"]
    assert taken == [True, True, False, rate.per_key]
