"""The tokens, holds and caps of the limits of steps."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta

import pytest

from django_belay.contract.outcome import Snoozed
from django_belay.exceptions import JobNotFound
from django_belay.records.quotas import LimitKey, Quota
from django_belay.records.step_limits import LimitedCall, StepLimit, make_ticket
from django_belay.storage.base import NewStep
from tests.behaviour.journal.compaction_helpers import run_compaction
from tests.behaviour.operations import ack_job, add_running, claim_one

KEY, MONTH = (
    LimitKey("plan", "7"),
    Quota(unit="usd", allowed=10, resets="monthly", timezone="America/Chicago"),
)
CAP = StepLimit.from_rates("plan", [MONTH], KEY.key_hash)
TOKENS = StepLimit.from_signature("gpt", "9/60,tokens=1000/60", "")
RUNNING = StepLimit.from_signature("slots", "running=2/0", "")


def take(store, clock, job, number, *limits, lifetime_s=0, **estimate):
    call = LimitedCall(job_id=job.id, run=job.leased_by, hold=f"{job.id}:{number}", **estimate)
    ticket = make_ticket(number, clock.now())
    return store.take_step_unit(limits, ticket, lifetime_s=lifetime_s, call=call, now=clock.now())


def charge(store, clock, job_id, usd_micros, key=KEY):
    step, now = NewStep(name=f"{key}{usd_micros}", value=b"1", usd_micros=usd_micros, tokens=1), clock.now()
    store.put_step(job_id, step, charges=[(key, MONTH.get_period(now))], now=now)


@pytest.mark.parametrize("limit", [CAP, TOKENS, RUNNING], ids=lambda limit: limit.name)
def test_concurrent_callers_share_a_quota(store, one_owner, clock, limit):
    [job] = add_running(store, clock)
    with ThreadPoolExecutor(8) as pool:
        refusals = pool.map(lambda n: take(store, clock, job, n, limit, tokens=400, usd_micros=5), range(16))
        assert list(refusals).count(None) == 2
    assert StepLimit.from_signature(limit.name, limit.signature, limit.key_hash) == limit


def test_call_takes_from_all_limits_or_has_a_ticket_at_the_first_that_refuses(store, clock):
    [job] = add_running(store, clock)
    limits = CAP, TOKENS, RUNNING

    def read():
        states = [store.read_step_limit(limit, now=clock.now()) for limit in limits]
        used = [one.get_used(limit.quotas[-1]) for one, limit in zip(states, limits, strict=True)]
        return used, [(one.ahead, one.ahead_amount) for one in states]

    assert not any(take(store, clock, job, n, *limits, tokens=400, usd_micros=1) for n in (1, 2))
    assert take(store, clock, job, 3, *limits, lifetime_s=9, tokens=300).name == "gpt"
    assert read() == ([2, 800, 2], [(0, 0), (1, 300), (0, 0)])
    assert take(store, clock, job, 4, TOKENS, tokens=1).find_blocking(TOKENS, 1).unit == "tokens"
    refund = [(*row, -400) for row in TOKENS.list_slices("tokens", clock.now())]
    store.settle_step_units([CAP, TOKENS], f"{job.id}:1", refund, now=clock.now())
    assert take(store, clock, job, 3, *limits, lifetime_s=9, tokens=300).is_held(RUNNING)
    assert read() == ([1, 400, 2], [(0, 0), (0, 0), (1, 0)])


def test_hold_counts_once_and_only_under_its_lease(store, one_owner, clock):
    first, second = add_running(store, clock, 2)
    assert not any(take(store, clock, first, n, RUNNING) for n in (1, 1, 2, 2))
    assert take(store, clock, second, 1, RUNNING).running == 2
    ack_job(store, clock, first, Snoozed(until=clock.now()))
    assert claim_one(store, clock, queue="running").id == first.id
    assert take(store, clock, second, 1, RUNNING) is None
    assert [signal.name for signal in store.list_signals(RUNNING.hold_scope)] == [f"{second.id}:1"]


def test_call_without_an_estimate_counts_as_the_highest_cost_of_the_period(store, clock):
    [job] = add_running(store, clock)

    def count_admitted():
        return [take(store, clock, job, n, CAP, has_cost_function=True) for n in range(5)].count(None)

    assert count_admitted() == 1
    for usd_micros in 1, 2:
        charge(store, clock, job.id, usd_micros)
    assert count_admitted() == 4
    charge(store, clock, job.id, 0)
    assert store.read_step_limit(CAP, now=clock.now()).running_amount == 8
    assert store.read_step_limit(CAP, now=MONTH.get_period_end(clock.now())).running_amount == 4 * 10


def test_usage_is_listed_by_key_with_any_own_amount(store, clock):
    [job], north, idle = add_running(store, clock), replace(KEY, schema="north"), replace(KEY, key="idle")
    for key, amount in (KEY, 3), (north, 2**40), (KEY, 4):
        charge(store, clock, job.id, amount, key)
    with pytest.raises(JobNotFound):
        charge(store, clock, 5, 100)
    store.put_cap(idle, usd_micros=0, tokens=None, now=clock.now())
    store.put_cap(
        KEY, usd_micros=None, tokens=99, now=clock.now()
    )  # The settings have since changed the unit.
    rows = store.list_cap_usage(replace(CAP, key_hash=""), MONTH.get_period(clock.now()))
    assert [(row.schema, row.key, row.usd_micros, row.tokens, row.allowed) for row in rows] == [
        ("north", "7", 2**40, 1, None),
        ("", "7", 7, 2, None),
        ("", "idle", 0, 0, 0),
    ]
    assert store.list_cap_usage(CAP, MONTH.get_period(clock.now())) == [rows[1]]
    assert take(store, clock, job, 1, replace(CAP, key_hash=idle.key_hash)).own_cap == 0


def test_usage_outlives_pruning_and_compaction(own_journal, clock):
    store, period = own_journal(), MONTH.get_period(clock.now())
    [job] = add_running(store, clock)
    charge(store, clock, job.id, 3)
    store.put_cap(KEY, usd_micros=5, tokens=None, now=clock.now())
    ack_job(store, clock, job)
    clock.advance(timedelta(days=400))
    store.memory.prune(store.memory.finished.find(job.id))
    store.prune_rate(older_than=clock.now())
    run_compaction(store, clock)
    store.close()
    store = own_journal()
    [usage] = store.list_cap_usage(CAP, period)
    assert (usage.usd_micros, usage.allowed, store.memory.has(job.id)) == (3, 5, False)
    store.close()


@pytest.mark.parametrize(
    ("resets", "zone", "now", "period", "end"),
    [
        ("monthly", "America/Chicago", "2030-01-01T05:59", "2029-12", "2030-01-01T06:00"),
        ("monthly", "UTC", "2032-01-31T12:00", "2032-01", "2032-02-01T00:00"),
        ("daily", "Europe/Berlin", "2030-03-30T23:00", "2030-03-31", "2030-03-31T22:00"),
        (
            "daily",
            "America/Havana",
            "2024-03-09T12:00",
            "2024-03-09",
            "2024-03-10T05:00",
        ),  # It has no midnight.
        ("daily", "America/Havana", "2024-11-02T12:00", "2024-11-02", "2024-11-03T04:00"),  # It has two.
    ],
)
def test_period_follows_the_local_calendar(resets, zone, now, period, end):
    cap = replace(MONTH, resets=resets, timezone=zone)
    now, end = (datetime.fromisoformat(text).replace(tzinfo=UTC) for text in (now, end))
    assert (cap.get_period(now), cap.get_period_end(now)) == (period, end)
    assert cap.get_period(end) != period == cap.get_period(date.fromisoformat(f"{period}-01"[:10]))
