"""The order in which parked jobs get the units of a step's rate limit."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from itertools import chain

import pytest

from django_belay import step
from django_belay.contract import envelope
from django_belay.contract.actions import Cancel, Freeze, Move, Reschedule, Unfreeze
from django_belay.contract.admission import Limits, Partition, Rate
from django_belay.engine.durable.calls.throttling import FIRST_FALLBACK, Throttles
from django_belay.engine.options import QueueOptions
from django_belay.engine.supervisor import waker
from django_belay.records.reserved import LINE_SCOPE
from django_belay.records.slices import RATE_TTL, hash_key, to_ms
from django_belay.records.step_limits import StepLimit
from django_belay.records.step_lines import get_scope
from django_belay.storage.base import ClaimRound, Demand, NewStep, QueueRow, waking
from django_belay.storage.journal.rpc import dispatcher
from tests.behaviour.workbench import Workbench, claim_unlimited

CYCLE = timedelta(seconds=64)
FAIR = QueueOptions(limits=Limits(partition=Partition(column="input", key="name"), fair=True))


class Site:
    """Jobs that each make one call, under a limit of two a minute that has just been used up."""

    def __init__(self, store, clock):
        self.store, self.clock, self.calls, self.runs = store, clock, [], 0
        self.deploy(2)
        self.add("first", 2)
        self.calls.clear()
        self.runs = 0

    def deploy(self, allowed, *others):
        rates = {"api": (Rate(allowed=allowed, period_s=60, strict=True), *others)}
        queues = {"default": QueueOptions(), "other": QueueOptions(), "fair": FAIR}
        self.bench = Workbench(self.store, self.clock, rates=rates, queues=queues)
        self.bench.services = replace(self.bench.services, skips_backoffs=True)
        self.bench.hook()
        self.call = step(name="call", rate="api", wait_in_place=0)(lambda name: self.calls.append(name))
        self.bench.define(lambda name: self.call(name))

    def add(self, name, count=1, **fields):
        ids = [self.bench.add(input={"name": name}, **fields) for _ in range(count)]
        self.work()
        self.clock.advance(0.01)
        return ids

    def work(self, queues=("default", "other", "fair")):
        while True:
            now = self.clock.now()
            round_ = ClaimRound(leased_by=f"site:1:{self.runs}", lease_until=now + CYCLE)
            demands = [Demand(queue=queue, take=10) for queue in queues]
            if not (jobs := claim_unlimited(self.store, round_, demands=demands, now=now).jobs):
                return
            for job in jobs:
                self.runs += 1
                self.bench.write(self.bench.runner.execute(self.bench.runner.prepare(job, claimed_at=now)))

    def serve(self, periods=1, skipped=(), **options):
        """Let some periods pass, and return the calls that were made in each."""
        served = []
        for _ in range(periods):
            self.clock.advance(CYCLE)
            waker.wake_all(self.bench.services, skipped)
            self.work(**options)
            served.append(sorted(self.calls))
            self.calls.clear()
        return served

    def control(self, action, ids):
        self.store.control(action, ids, now=self.clock.now())


@pytest.fixture
def site(store, one_owner, clock):
    return Site(store, clock)


def test_higher_priority_goes_first_and_each_job_runs_twice(site):
    for name, priority in ("a", 0), ("late", 5), ("b", 0), ("c", 0), ("urgent", -10):
        site.add(name, priority=priority)
    assert site.serve(4) == [["a", "urgent"], ["b", "c"], ["late"], []]
    assert site.runs == 10
    assert site.store.list_signals(LINE_SCOPE) == site.store.list_signals(get_scope("api")) == []


def test_queues_take_turns_whatever_their_priorities(site):
    site.add("a", 3, priority=-10)
    site.add("b", 2, queue="other")
    assert site.serve(3) == [["a", "b"], ["a", "b"], ["a"]]


def test_tenants_take_turns_across_periods(site):
    site.deploy(1)
    for name, count in ("large", 4), ("medium", 2), ("small", 1):
        site.add(name, count, queue="fair")
    served = [name for [name] in site.serve(7)]
    assert (sorted(served[:3]), sorted(served[3:5])) == (["large", "medium", "small"], ["large", "medium"])


def test_new_job_does_not_take_the_unit_of_a_woken_one(site):
    site.add("parked", 2)
    site.clock.advance(CYCLE)
    waker.wake_due(site.bench.services)
    site.clock.advance(0.01)
    site.add("new", priority=-1)
    assert site.calls == ["parked", "parked"]


def test_woken_job_does_not_wait_for_one_that_has_yet_to_start(site):
    start = site.clock.now().replace(microsecond=0)
    site.deploy(3)
    site.clock.advance(0.6)
    site.add("third")
    site.add("a", 2)
    site.add("b", queue="other")
    site.calls.clear()
    site.clock.set(start + timedelta(seconds=63.5))  # Two units are free, and the third soon will be.
    waker.wake_due(site.bench.services)
    site.bench.services = replace(site.bench.services, skips_backoffs=False)
    site.bench.hook()
    site.bench.services.held_slots.on_held = lambda: pytest.fail("It left a unit idle.")
    site.work(["default"])
    assert site.calls == ["a", "a"]


def test_cancelled_backlog_delays_nobody(site, monkeypatch):
    monkeypatch.setattr(waking, "MAX_READ", 3)
    ids = site.add("cancelled", 12)
    site.add("kept")
    site.control(Cancel(), ids)
    assert site.serve() == [["kept"]]
    assert site.store.list_signals(get_scope("api")) == []


def test_backlog_follows_a_raised_limit(site):
    site.add("a", 4)
    waker.wake_due(site.bench.services)
    assert site.store.list_step_lines({"api": "2/60"}, due_at=site.clock.now()) == []
    site.deploy(5)
    waker.wake_due(site.bench.services)
    site.work()
    assert site.calls == ["a"] * 3


def test_jobs_are_woken_only_if_each_quota_has_room(site):
    site.add("a", 5)
    site.deploy(2, Rate(allowed=3, period_s=3600, strict=True))
    assert (site.serve(3), site.runs) == ([["a", "a"], ["a"], []], 8)


def test_frozen_job_leaves_its_unit_to_the_next_and_keeps_its_place(site):
    frozen = site.add("frozen")
    site.add("other", 5)
    site.control(Freeze(), frozen)
    assert site.serve() == [["other", "other"]]
    site.control(Unfreeze(), frozen)
    site.work()
    assert site.serve() == [["frozen", "other"]]


def test_rescheduled_job_waits_for_its_new_time_and_keeps_its_place(site):
    later, now = site.add("later"), site.add("now")
    site.add("other", 6)
    site.control(Reschedule(ready_at=site.clock.now() + 1.5 * CYCLE), later)
    site.control(Reschedule(ready_at=site.clock.now()), now)
    site.work()
    assert site.serve() == [["now", "other"]]
    site.clock.advance(CYCLE / 2)
    site.work()
    assert site.serve() == [["later", "other"]]


def test_rescheduled_job_does_not_overtake_by_waiting_in_place(site):
    site.add("first", 2)
    rescheduled = site.add("rescheduled", priority=3)
    site.bench.services = replace(site.bench.services, skips_backoffs=False)
    site.bench.hook()
    site.bench.services.held_slots.on_held = lambda: site.clock.advance(CYCLE)
    site.call = step(name="call", rate="api", wait_in_place=100)(lambda name: site.calls.append(name))
    site.control(Reschedule(ready_at=site.clock.now()), rescheduled)
    site.work()
    assert site.serve(2) == [["first", "first"], ["rescheduled"]]


def test_job_in_a_slow_queue_keeps_its_turn_after_its_ticket_is_pruned(site):
    site.add("slow", queue="other")
    site.add("a", 12)
    site.serve(4, queues=["default"])
    site.store.prune_rate(older_than=site.clock.now() - RATE_TTL)
    site.bench.services = replace(site.bench.services, skips_backoffs=False)
    site.bench.hook()
    site.bench.services.held_slots.on_held = lambda: site.clock.advance(CYCLE)
    site.call = step(name="call", rate="api", wait_in_place=100)(lambda name: site.calls.append(name))
    site.work(queues=["other"])
    assert site.calls == ["slow"]


def test_paused_queue_is_passed_over(site):
    site.add("paused", 2, queue="other")
    site.add("a", 2)
    assert site.serve(2, skipped=["other"]) + site.serve() == [["a", "a"], [], ["paused", "paused"]]


def test_jobs_that_are_moved_out_of_a_paused_queue_are_woken(site):
    moved = site.add("moved", 3, queue="other")
    site.add("paused", queue="other")
    site.control(Move(queue="default"), moved)
    assert site.serve(3, skipped=["other"]) == [["moved", "moved"], ["moved"], []]


def test_jobs_that_are_woken_after_their_fallback_use_their_tickets(site):
    site.add("a", 2)
    site.clock.advance(2 * FIRST_FALLBACK)
    assert site.serve() == [["a", "a"]]


def test_queue_without_a_worker_takes_one_turn(site):
    site.add("unserved", 4, queue="other")
    site.add("a", 5)
    assert site.serve(3, queues=["default"]) == [["a"], ["a", "a"], ["a", "a"]]
    assert site.serve(3) == [["unserved", "unserved"], ["unserved", "unserved"], []]


def test_job_that_cannot_be_claimed_does_not_leave_the_limit_idle(site):
    stuck = site.add("stuck", 2)
    site.add("a", 3)
    site.control(Move(queue="nobody"), stuck)
    assert site.serve(3) == [[], ["a", "a"], ["a"]]


def test_job_that_cannot_be_claimed_does_not_leave_a_long_period_idle(site):
    stuck = site.add("stuck", 2)
    site.add("a")
    site.control(Move(queue="nobody"), stuck)
    site.deploy(2)
    site.bench.services.options.rates["api"] = (Rate(allowed=2, period_s=1800, strict=True),)
    assert "a" in chain(*site.serve(3))


def test_many_blocked_tenants_do_not_stop_a_fair_queue(site, monkeypatch):
    monkeypatch.setattr(waking, "MAX_WATCHED", 2)
    for tenant in "xy":
        site.control(Move(queue="nobody"), site.add(tenant, queue="fair"))
    assert site.serve() == [[]]
    site.add("new", queue="fair")
    assert site.serve() == [["new"]]


def test_job_that_cannot_be_claimed_does_not_cost_its_queue_every_turn(site):
    site.control(Move(queue="nobody"), site.add("stuck"))
    site.add("a")
    site.add("b", 14, queue="other")
    assert "a" in chain(*site.serve(waking.MAX_LATE_PERIODS + 2))


@pytest.mark.parametrize("reason", ["paused", "cancelled", "frozen", None])
def test_step_waits_in_place_unless_a_parked_job_could_use_the_unit(site, reason):
    parked = site.add("parked", 2, queue="other")
    site.bench.services = replace(site.bench.services, skips_backoffs=False)
    site.bench.hook()
    if reason == "paused":
        site.bench.services.queues.apply([QueueRow(name="other", opts={}, paused=True)])
    elif reason:
        site.control(Cancel() if reason == "cancelled" else Freeze(), parked)
    site.bench.services.held_slots.on_held = lambda: site.clock.advance(CYCLE)
    site.call = step(name="call", rate="api", wait_in_place=100)(lambda name: site.calls.append(name))
    site.add("new")
    assert site.calls == (["new"] if reason else [])


@pytest.mark.parametrize("rates", [{}, {"renamed": (Rate(allowed=9, period_s=60, strict=True),)}])
def test_backlog_of_a_removed_limit_is_woken(site, rates):
    site.add("a", 3)
    site.bench = Workbench(site.store, site.clock, rates=rates)
    site.bench.define(step(name="call", rate=next(iter(rates), None))(lambda name: site.calls.append(name)))
    loop = waker.Waker(site.bench.services)
    for seconds in 64, 11, 11:
        site.clock.advance(seconds)
        loop.run()
        site.work()
    loop.run()
    assert (site.calls, site.store.list_signals(LINE_SCOPE)) == (["a"] * 3, [])
    assert loop.get_delay_s() == (waker.INTERVAL_S if rates else waker.UNUSED_INTERVAL_S)


def test_pruning_keeps_the_line(site):
    site.add("a", 2)
    site.store.prune_signals(older_than=site.clock.now())
    assert site.serve() == [["a", "a"]]


def test_job_that_joins_after_a_pause_is_lifted_is_woken(site, monkeypatch):
    limit, join = StepLimit(name="api", allowed=2, period_s=60, key_hash=hash_key("")), Throttles.join_lines

    def lift_and_join(*arguments):
        assert site.store.lift_step_pauses(limit.pause_bucket, now=site.clock.now()) == 1
        join(*arguments)

    now = site.clock.now()
    site.store.debit_counters([(limit.pause_bucket, to_ms(now + timedelta(hours=5)), 1)], now=now)
    with monkeypatch.context() as patch:
        patch.setattr(Throttles, "join_lines", lift_and_join)
        site.add("a")
    site.clock.advance(CYCLE)
    waker.wake_due(site.bench.services)
    site.work()
    assert site.calls == ["a"]


def test_job_that_nothing_wakes_asks_again_and_keeps_its_place(site):
    site.add("a", 3)
    site.clock.advance(FIRST_FALLBACK)
    site.add("b", 4)
    site.calls.clear()
    site.clock.advance(CYCLE)
    site.work()
    assert site.calls == ["a", "a"]
    site.calls.clear()
    assert site.serve() == [["a", "b"]]


def test_job_that_also_waits_for_a_signal_is_woken(site):
    async def main(ctx):
        await asyncio.gather(ctx.wait_signal("go"), asyncio.to_thread(site.call, "task"))

    site.bench.define(main, "tasks")
    job_id = site.bench.add("tasks")
    site.work()
    assert site.store.get_job(job_id).state == "awaiting"
    assert site.serve() == [["task"]]
    assert site.store.get_job(job_id).state == "awaiting"


def test_job_that_no_longer_waits_is_not_woken(site):
    def main(ctx):
        ctx.first(call=lambda: site.call("lost"), timeout=lambda: ctx.sleep("short", 10))
        raise ConnectionError

    site.bench.define(main, "race", backoff=[3600])
    job_id = site.bench.add("race", max_attempts=2)
    site.work()
    site.clock.advance(10)
    site.work()
    assert (site.serve(), site.store.get_job(job_id).attempt) == ([[]], 1)


def test_job_that_an_earlier_release_booked_joins_the_line(site):
    until = site.clock.now() + CYCLE / 2
    job_id = site.bench.add(input={"name": "booked"}, ready_at=until)
    place = {"rate": "api", "booking": "x:2/60", "call": "call#1", "ticket": None, "until": to_ms(until)}
    record = NewStep(name="$throttled:call#1:1", value=envelope.encode(place))
    site.store.put_step(job_id, record, now=site.clock.now())
    site.clock.set(until)
    site.work()
    assert (site.runs, site.serve()) == (1, [["booked"]])


def test_jobs_wake_themselves_while_the_journal_has_an_older_owner(remote_store, clock, monkeypatch):
    for name in ("has_step_lines", "join_step_line", "list_step_lines", "wake_step_waiters"):
        monkeypatch.delitem(dispatcher.OPERATIONS, name)
    site = Site(remote_store, clock)
    site.add("a", 7)
    assert (list(chain(*site.serve(4))), site.runs) == (["a"] * 7, 14)
