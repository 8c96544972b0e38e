"""The order in which parked jobs get the units of a step's rate limit."""

import asyncio
from collections import defaultdict
from dataclasses import replace
from datetime import timedelta
from itertools import chain

import pytest

from django_belay import Cost, step
from django_belay.contract import envelope
from django_belay.contract.actions import Cancel, Freeze, Move, Reschedule, Unfreeze
from django_belay.contract.admission import Limits, Partition
from django_belay.contract.names import job_scope
from django_belay.engine.durable.limits.throttling import FIRST_FALLBACK, Throttle, Throttles
from django_belay.engine.options import QueueOptions
from django_belay.engine.supervisor import waker
from django_belay.exceptions import Contended
from django_belay.records.quotas import Quota
from django_belay.records.reserved import DUE_SCOPE, IN_LINE, LINE_SCOPE
from django_belay.records.slices import RATE_TTL, hash_key, to_ms
from django_belay.records.step_limits import StepLimit, get_ticket_key, make_ticket
from django_belay.records.step_lines import get_scope
from django_belay.storage.base import (
    Claimed,
    ClaimRound,
    Demand,
    JobFilter,
    NewStep,
    QueueRow,
    late_jobs,
    waking,
)
from tests.behaviour.operations import claim_under_limits, claim_unlimited
from tests.behaviour.workbench import Workbench

LIMIT = StepLimit(name="api", key_hash=hash_key(""), quotas=(Quota(allowed=2, period_s=60),))
QUEUES = ("default", "other", "fair", "keyed")
CYCLE = timedelta(seconds=64)
FAIR = QueueOptions(limits=Limits(partition=Partition(column="input", key="name"), fair=True))
KEYED = QueueOptions(limits=Limits(partition=Partition(column="input", key="name"), global_limit=1))


class Site:
    """Jobs that each make one call, under a limit of two a minute that has just been used up."""

    def __init__(self, store, clock):
        self.store, self.clock, self.calls, self.runs = store, clock, [], 0
        self.claim = claim_unlimited
        self.deploy(2)
        self.add("first", 2)
        self.calls.clear()
        self.runs = 0

    def deploy(self, allowed, *others, weight=1):
        rates = {"api": (Quota(allowed=allowed, period_s=60), *others)}
        other = QueueOptions(limits=Limits(weight=weight))
        queues = {"default": QueueOptions(), "other": other, "fair": FAIR, "keyed": KEYED}
        self.bench = Workbench(self.store, self.clock, rates=rates, queues=queues)
        self.bench.services = replace(self.bench.services, skips_backoffs=True)
        self.bench.hook()
        self.loop = None
        self.call = step(name="call", rate="api", wait_in_place=0)(lambda name: self.calls.append(name))
        self.bench.define(lambda name: self.call(name))

    def add(self, name, count=1, queues=QUEUES, **fields):
        ids = [self.bench.add(input={"name": name}, **fields) for _ in range(count)]
        self.work(queues)
        self.clock.advance(0.01)
        return ids

    def work(self, queues=QUEUES):
        while True:
            now = self.clock.now()
            round_ = ClaimRound(leased_by=f"site:1:{self.runs}", lease_until=now + CYCLE)
            demands = [Demand(queue=queue, take=10) for queue in queues]
            if not (jobs := self.claim(self.store, round_, demands=demands, now=now).jobs):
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

    def tick(self, seconds, **options):
        """Run a supervisor's loop and a worker once a second, and return the calls that were made."""
        self.loop = self.loop or waker.Waker(self.bench.services)
        for _ in range(seconds):
            self.clock.advance(1)
            self.loop.run()
            self.work(**options)
        calls, self.calls = sorted(self.calls), []
        return calls

    def wait_in_place(self):
        """Make later calls wait in place for up to 100 seconds."""
        self.bench.services = replace(self.bench.services, skips_backoffs=False)
        self.bench.hook()
        self.bench.services.held_slots.on_held = lambda: self.clock.advance(CYCLE)
        self.call = step(name="call", rate="api", wait_in_place=100)(lambda name: self.calls.append(name))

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
    assert [site.store.list_signals(scope) for scope in (LINE_SCOPE, DUE_SCOPE, get_scope("api"))] == [[]] * 3


def test_queues_take_turns_whatever_their_priorities(site):
    site.add("a", 3, priority=-10)
    site.add("b", 2, queue="other")
    assert site.serve(3) == [["a", "b"], ["a", "b"], ["a"]]


@pytest.mark.parametrize("allowed", [1, 4])
def test_queues_take_turns_in_proportion_to_their_weights(site, allowed):
    """Nothing is running between the turns, and the tenants of a fair queue share its turns."""
    site.add("a", 2, queue="fair")
    site.add("b", 2, queue="fair")
    site.add("heavy", 8, queue="other")
    site.deploy(allowed, weight=3)
    assert sorted(chain(*site.serve(8 // allowed))) == ["a", "b", *["heavy"] * 6]


@pytest.mark.parametrize(("tokens", "heavy_calls"), [(100, 3), (200, 6)])
def test_call_with_many_tokens_costs_its_queue_more_turns(site, tokens, heavy_calls):
    """Up to 100 tokens a call, the quota of calls is the tighter one."""
    site.deploy(2, Quota(unit="tokens", allowed=200, period_s=60), weight=3)
    limited = step(
        name="call", rate="api", estimate=lambda name: Cost(tokens=tokens if name == "light" else 10)
    )
    site.call = limited(lambda name: site.calls.append(name))
    site.add("light", 4)
    site.add("heavy", 14, queue="other")
    calls = list(chain(*site.serve(9)))
    assert calls[: 2 * (heavy_calls + 1)].count("light") == 2


def test_queue_saves_up_no_turns_while_it_has_no_waiter(site):
    site.deploy(1, weight=2)
    site.add("light", 7)
    site.serve(4)
    site.add("heavy", 6, queue="other")
    assert site.serve(4).count(["light"]) == 1


def test_calls_outside_a_turn_delay_the_next_ones(site):
    site.add("light", 4)
    site.add("heavy", 9, queue="other")
    site.deploy(1, weight=2)
    assert sorted(site.serve(3)) == [["heavy"], ["heavy"], ["light"]]
    for _ in range(2):
        site.clock.advance(CYCLE)
        site.add("before the search")
    assert site.calls == ["before the search"] * 2
    site.calls.clear()
    assert site.serve(4) == [["heavy"]] * 4
    assert ["light"] in site.serve(3)


def test_tenants_take_turns_across_periods(site):
    site.deploy(1)
    for name, count in ("large", 4), ("medium", 2), ("small", 1):
        site.add(name, count, queue="fair")
    served = [name for [name] in site.serve(7)]
    assert (sorted(served[:3]), sorted(served[3:5])) == (["large", "medium", "small"], ["large", "medium"])


def test_tenant_that_is_woken_into_a_pause_keeps_its_turn(site):
    for name in "abcdef":
        site.add(name, 2, queue="fair")
    site.clock.advance(CYCLE)
    waker.wake_due(site.bench.services)
    now = site.clock.now()
    woken = [
        job for job in site.store.list_jobs(JobFilter(states=["ready"]), limit=20) if job.ready_at <= now
    ]
    site.store.debit_counters([(LIMIT.pause_bucket, to_ms(now + CYCLE / 2), 1)], now=now)
    site.work()
    assert site.calls == []
    assert site.serve() == [sorted(job.input["name"] for job in woken)]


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


def claim_in_order(site, queue="default"):
    now = site.clock.now()
    round_ = ClaimRound(leased_by="site:3:1", lease_until=now + CYCLE)
    demands = [Demand(queue=queue, take=1)]
    while jobs := claim_unlimited(site.store, round_, demands=demands, now=now).jobs:
        yield jobs[0]


def test_woken_job_keeps_its_place_behind_a_higher_priority(site):
    site.add("woken", 3)
    for name, priority in ("later", 0), ("urgent", -1):
        site.add(name, priority=priority, queues=[])
    site.clock.advance(CYCLE)
    waker.wake_due(site.bench.services)
    assert [job.input["name"] for job in claim_in_order(site)] == ["urgent", "woken", "woken", "later"]


def test_woken_job_keeps_its_place_after_one_with_a_later_place(site):
    start = site.clock.now()
    recent = site.add("recent", 2)
    site.add("old", 3, ready_at=start - timedelta(hours=2))
    site.add("backlog", ready_at=start - timedelta(hours=1), queues=[])
    for _ in range(2):
        site.clock.advance(CYCLE)
        waker.wake_due(site.bench.services)
        site.control(Cancel(), recent)
    assert next(claim_in_order(site)).input["name"] == "old"


def wake_before(site, *others):
    """Wake two jobs ahead of some others, which are due but have not been claimed."""
    site.add("woken", 2)
    for name, fields in others:
        site.add(name, queues=[], **fields)
    site.clock.advance(CYCLE)
    waker.wake_due(site.bench.services)


@pytest.mark.parametrize(
    ("others", "order"),
    [
        ([], "woken woken"),
        ([("a", {}), ("b", {})], "a woken woken b"),
        ([("low", {"priority": 1})], "woken woken low"),
        ([("high", {"priority": -1}), ("a", {})], "high woken woken a"),
        ([("elsewhere", {"queue": "other"}), ("a", {})], "a woken woken"),
    ],
)
def test_only_the_first_unwoken_job_passes_the_woken_jobs_of_its_priority(site, others, order):
    wake_before(site, *others)
    for _ in range(2):
        site.store.advance_unwoken_job("default", now=site.clock.now())
    assert [job.input["name"] for job in claim_in_order(site)] == order.split()


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_job_does_not_pass_woken_jobs_if_it_would_expire_sooner(site, is_scheduled):
    wake_before(site)
    site.add("a", queues=[], ready_at=site.clock.now() + timedelta(seconds=1) if is_scheduled else None)
    site.clock.advance(1)
    site.store.advance_unwoken_job("default", now=site.clock.now())
    assert next(claim_in_order(site)).input["name"] == ("woken" if is_scheduled else "a")


def test_job_that_parks_passes_its_slot_on_unless_it_was_woken(remote_store, clock):
    site = Site(remote_store, clock)
    wake_before(site, *((name, {}) for name in "abc"))
    remote_store.debit_counters([(LIMIT.pause_bucket, to_ms(clock.now() + CYCLE), 1)], now=clock.now())
    site.bench.services = replace(site.bench.services, skips_backoffs=False)
    site.bench.hook()
    order = [site.bench.run().input["name"]]
    remote_store.advance_unwoken_job("default", now=clock.now())
    order += [site.bench.run().input["name"] for _ in range(4)]
    assert order == ["woken", "a", "b", "c", "woken"]


def test_line_wakes_no_job_for_the_units_of_parallel_calls(site, monkeypatch):
    wait, barriers = Throttle.wait_async, defaultdict(lambda: asyncio.Barrier(2))

    async def wait_together(throttle):
        """A call counts only once it has reached the limit, so keep the first from parking before that."""
        throttle._usage.waiting.add(throttle._call)
        await barriers[site.runs].wait()
        await wait(throttle)

    monkeypatch.setattr(Throttle, "wait_async", wait_together)

    @step(rate="api", wait_in_place=0)
    async def call(name):
        site.calls.append(name)

    async def main(name):
        await asyncio.gather(call(name), call(name))

    site.bench.define(main, "gather")
    for name in "ab":
        site.bench.add("gather", input={"name": name})
        site.work()
    assert (site.serve(2), site.runs) == ([["a", "a"], ["b", "b"]], 4)


def test_woken_job_adds_nothing_to_the_delay_of_its_queue(site):
    site.add("first")
    site.add("woken", 6)
    for _ in range(2):
        site.clock.advance(CYCLE)
        due_at = site.clock.now() - timedelta(seconds=2)
        site.add("other", ready_at=due_at, queues=[])
        waker.wake_due(site.bench.services)
        *woken, other = claim_in_order(site)
        assert other.input["name"] == "other"
        assert [to_ms(job.ready_at) for job in woken] == [to_ms(due_at) - 1] * 2


@pytest.mark.parametrize(
    ("rate_key", "slots", "first"), [(None, 1, "loop"), ("name", 2, "loop"), ("name", 1, "other")]
)
def test_job_that_has_had_a_turn_keeps_its_place_unless_keys_outnumber_slots(site, rate_key, slots, first):
    rates = {"own": (Quota(allowed=1, period_s=60, per_key=bool(rate_key)),)}
    bench = Workbench(site.store, site.clock, rates=rates, queues={"default": QueueOptions(limit=slots)})
    now = site.clock.now()
    bench.services.held_slots.has_slot_for_key("default", "another", slots=slots, until=now + CYCLE, now=now)
    call = step(name="call", rate="own", rate_key=rate_key)(lambda name: site.clock.advance(1) and None)
    bench.define(lambda name: [call(name), call(name)])
    for name in "loop", "other":
        bench.add(input={"name": name})
        site.clock.advance(1)
    bench.run()
    site.clock.advance(CYCLE)
    waker.wake_due(bench.services)
    assert next(claim_in_order(site)).input["name"] == first


def test_retry_of_a_woken_job_does_not_go_first_again(site):
    def fail(name):
        site.calls.append(name)
        raise ConnectionError

    call = step(name="call", rate="api", wait_in_place=0)(fail)
    site.bench.define(lambda name: call(name), "failing", backoff=[1])
    site.bench.add("failing", input={"name": "failing"}, priority=5, max_attempts=5)
    site.work()
    site.clock.advance(CYCLE)
    waker.wake_all(site.bench.services, ())
    site.work()
    urgent = make_ticket(1, site.clock.now())
    site.store.take_step_unit([LIMIT], urgent, lifetime_s=0, now=site.clock.now())
    site.clock.advance(CYCLE)
    site.store.take_step_unit([LIMIT], urgent, lifetime_s=0, now=site.clock.now())
    site.store.debit_counters([(LIMIT.ticket_bucket, get_ticket_key(urgent, 600), 600)], now=site.clock.now())
    site.work()
    assert site.calls == ["failing"]


def test_only_the_first_job_of_a_line_is_due_when_there_is_room(site):
    first, second = (site.store.get_job(job_id).ready_at for job_id in site.add("a", 2))
    assert timedelta(seconds=60) < first - site.clock.now() < CYCLE
    assert second - first == FIRST_FALLBACK


@pytest.mark.parametrize("was_paused", [False, True])
def test_jobs_that_nothing_wakes_are_counted_once_there_is_room(site, was_paused):
    def count():
        found = site.store.count_unwoken_jobs({"api": "2/60"}, now=site.clock.now())
        return sorted((queue, state, jobs) for queue, state, jobs, _ in found)

    cancelled = site.add("cancelled", 3)
    site.add("a", 3)
    site.add("b", queue="other")
    site.control(Cancel(), cancelled)
    waker.wake_due(site.bench.services, QUEUES if was_paused else ())
    assert count() == []
    site.clock.advance(CYCLE)
    assert count() == count() == [("default", "ready", 2), ("other", "ready", 1)]
    site.serve(2)
    assert count() == []


def test_job_whose_stored_wake_up_has_no_ticket_number_uses_its_ticket(site):
    site.control(Cancel(), site.add("parked", 4)[:1])
    site.clock.advance(CYCLE)
    waker.wake_due(site.bench.services)
    for job in site.store.list_jobs(JobFilter(states=["ready"]), limit=4):
        notice = site.store.find_signal([job_scope(job.id)], IN_LINE).payload
        notice = {name: value for name, value in notice.items() if name != "ticket"}
        site.store.put_signal(job_scope(job.id), IN_LINE, notice, now=site.clock.now())
    site.work()
    refusal = site.store.take_step_unit([LIMIT], 2**62, lifetime_s=0, now=site.clock.now())
    assert (site.calls, refusal.ahead) == (["parked"] * 2, 0)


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
    site.deploy(2, Quota(allowed=3, period_s=3600))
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
    waker.wake_due(site.bench.services)
    site.wait_in_place()
    site.control(Reschedule(ready_at=site.clock.now()), rescheduled)
    site.work()
    assert site.serve(2) == [["first", "first"], ["rescheduled"]]


def test_job_in_a_slow_queue_keeps_its_grant_after_its_ticket_is_pruned(site):
    site.add("slow", queue="other")
    site.add("a", 12)
    site.serve(4, queues=["default"])
    site.store.prune_rate(older_than=site.clock.now() - RATE_TTL)
    site.wait_in_place()
    site.work(queues=["other"])
    assert site.calls == ["slow"]


def test_paused_queue_is_passed_over(site):
    site.add("paused", 2, queue="other")
    site.add("a", 2)
    assert site.serve(2, skipped=["other"]) + site.serve() == [["a", "a"], [], ["paused", "paused"]]


def test_moved_job_waits_in_its_new_place(site):
    site.add("paused", 3, queue="other")
    moved, urgent, late = site.add("moved", queue="other"), site.add("urgent", priority=5), site.add("late")
    site.add("a", 2)
    site.control(Move(queue="default"), moved)
    site.control(Move(priority=-1), urgent)
    site.control(Move(priority=9), late)
    site.work()
    assert site.serve(3, skipped=["other"]) == [["moved", "urgent"], ["a", "a"], ["late"]]


def test_move_keeps_a_time_that_the_line_did_not_give(site):
    [job_id], ready_at = site.add("a"), site.clock.now().replace(microsecond=0) + 5 * CYCLE
    site.control(Reschedule(ready_at=ready_at), [job_id])
    site.control(Move(queue="other"), [job_id])
    assert site.store.get_job(job_id).ready_at == ready_at


@pytest.mark.parametrize("reason", ["paused", "unserved"])
def test_line_is_left_alone_until_its_queue_can_run(site, reason):
    site.add("a", 5, queue="other")
    site.bench.services.queues.apply([QueueRow(name="other", opts={}, paused=reason == "paused")])
    site.clock.advance(CYCLE)
    site.tick(15, queues=[])
    site.clock.advance(5 * CYCLE)
    site.tick(1, queues=[])
    assert site.store.list_step_lines({}, due_at=site.clock.now() + timedelta(seconds=59)) == []
    site.bench.services.queues.apply([])
    assert site.tick(1) == ["a", "a"]
    assert site.store.list_step_lines({}, due_at=site.clock.now() + timedelta(seconds=1))


def test_jobs_that_are_woken_after_their_fallback_use_their_tickets(site):
    site.add("a", 2)
    site.clock.advance(2 * FIRST_FALLBACK)
    assert site.serve() == [["a", "a"]]


def test_queue_without_a_worker_takes_one_turn(site):
    site.add("unserved", 4, queue="other")
    site.add("a", 5)
    assert site.serve(3, queues=["default"]) == [["a"], ["a", "a"], ["a", "a"]]
    site.clock.advance(CYCLE)
    assert site.tick(2) + site.serve()[0] == ["unserved"] * 4


def test_fair_queue_without_a_worker_takes_one_turn_however_many_tenants_it_has(site):
    for tenant in range(40):
        site.add(str(tenant), queue="fair")
    site.add("a", 9)
    assert site.serve(5, queues=["default"]) == [["a"], *[["a", "a"]] * 4]
    assert len(list(chain(*site.serve(21)))) == 40


@pytest.mark.parametrize("queue", ["fair", "keyed"])
def test_blocked_tenant_delays_the_others_once_by_a_few_seconds(site, queue):
    site.add("blocked", 6, queue=queue)
    site.add("a", 6, queue=queue)
    block(site, queue, ["blocked"])
    site.clock.advance(CYCLE)
    assert site.tick(9, queues=[queue]) == ["a", "a"]
    assert site.serve(2, queues=[queue]) == [["a", "a"], ["a", "a"]]


def test_many_blocked_tenants_do_not_stop_a_queue(site, monkeypatch):
    monkeypatch.setattr(late_jobs, "MAX_WATCHED", 2)
    for tenant in "xy":
        site.add(tenant, 2, queue="keyed")
    block(site, "keyed", "xy")
    assert site.serve(queues=["keyed"]) == [[]]
    site.add("new", queue="keyed")
    assert "new" in chain(*site.serve(2, queues=["keyed"]))


def block(site, queue, tenants):
    """Start a long job for some tenants, and from then on let each tenant run one job at a time."""

    def claim(store, round_, *, demands, now):
        demand = Demand(queue=queue, take=10)
        jobs = claim_under_limits(store, round_, demand=demand, limits=KEYED.limits, local_limit=10, now=now)
        return Claimed(jobs=jobs, claimable=[])

    now = site.clock.now()
    for tenant in tenants:
        site.bench.add(input={"name": tenant}, queue=queue)
    round_ = ClaimRound(leased_by="site:2:1", lease_until=now + 100 * CYCLE)
    assert len(claim(site.store, round_, demands=[Demand(queue=queue, take=10)], now=now).jobs) == len(
        tenants
    )
    site.claim = claim


def test_woken_job_that_is_moved_does_not_block_its_old_queue(site):
    stuck = site.add("stuck", 2)
    site.add("a", 3)
    site.serve(queues=[])
    site.control(Move(queue="nobody"), stuck)
    assert site.serve(2) == [["a", "a"], ["a"]]


@pytest.mark.parametrize("reason", ["paused", "cancelled", "frozen", "unserved", None])
def test_step_waits_in_place_unless_a_parked_job_could_use_the_unit(site, reason):
    parked = site.add("parked", 10, queue="other")
    waker.wake_due(site.bench.services)
    if reason == "unserved":
        site.clock.advance(CYCLE)
        site.tick(10, queues=[])
        site.add("spends", 2, queues=["default"])
        site.calls.clear()
    site.wait_in_place()
    if reason == "paused":
        site.bench.services.queues.apply([QueueRow(name="other", opts={}, paused=True)])
    elif reason in ("cancelled", "frozen"):
        site.control(Cancel() if reason == "cancelled" else Freeze(), parked)
    site.add("new", queues=["default"])
    assert site.calls == (["new"] if reason else [])


def test_worker_has_work_left_while_a_job_of_its_queues_is_in_line(site):
    first, second = site.add("a"), site.add("a")
    site.add("b", queue="other")
    for cancelled, expected in ([], True), (first, True), (second, False):
        site.control(Cancel(), cancelled)
        assert waker.has_waiters(site.bench.services, ["default"]) is expected


@pytest.mark.parametrize("rates", [{}, {"renamed": (Quota(allowed=9, period_s=60),)}])
def test_backlog_of_a_removed_limit_is_woken(site, rates):
    site.add("a", 3)
    site.bench = Workbench(site.store, site.clock, rates=rates)
    site.bench.define(step(name="call", rate=next(iter(rates), None))(lambda name: site.calls.append(name)))
    loop = waker.Waker(site.bench.services)
    for seconds in 64, 11, 11, 60:
        site.clock.advance(seconds)
        loop.run()
        site.work()
    assert (site.calls, site.store.list_signals(LINE_SCOPE)) == (["a"] * 3, [])
    assert loop.get_delay_s() == (waker.INTERVAL_S if rates else waker.FULL_INTERVAL_S)


@pytest.mark.parametrize("locked_s", [0, 20])
def test_supervisor_finds_due_lines_without_reading_every_line(site, monkeypatch, locked_s):
    def refuse(*arguments):
        raise Contended("The line is locked.")

    monkeypatch.setattr(waker, "FULL_INTERVAL_S", 3600)
    site.tick(1)
    site.add("a", 3)
    with monkeypatch.context() as patch:
        patch.setattr(waker, "search_line", refuse)
        site.tick(locked_s)
    site.tick(1)
    for calls in ["a", "a"], ["a"]:
        assert len(site.store.list_signals(DUE_SCOPE)) <= 1
        site.clock.advance(CYCLE)
        assert site.tick(1) == calls


def test_supervisor_finds_a_line_that_a_slow_clock_made_due(site):
    site.add("a", 2)
    site.tick(1)
    site.store.make_step_line_due(LIMIT, now=site.clock.now() - 2 * waker.OVERLAP)
    site.clock.advance(CYCLE)
    assert site.tick(1) == ["a", "a"]


def test_pruning_keeps_the_line(site, monkeypatch):
    monkeypatch.setattr(waker, "FULL_INTERVAL_S", 3600)
    site.add("a", 2)
    site.tick(1)
    site.store.prune_signals(older_than=site.clock.now() + CYCLE)
    site.clock.advance(CYCLE)
    assert site.tick(1) == ["a", "a"]


def test_job_that_joins_after_a_pause_is_lifted_is_woken(site, monkeypatch):
    join = Throttles.join_lines

    def lift_and_join(*arguments):
        assert site.store.lift_step_pauses(LIMIT.pause_bucket, now=site.clock.now()) == 1
        join(*arguments)

    now = site.clock.now()
    site.store.debit_counters([(LIMIT.pause_bucket, to_ms(now + timedelta(hours=5)), 1)], now=now)
    with monkeypatch.context() as patch:
        patch.setattr(Throttles, "join_lines", lift_and_join)
        site.add("a")
    site.clock.advance(CYCLE)
    waker.wake_due(site.bench.services)
    site.work()
    assert site.calls == ["a"]


def test_job_that_nothing_wakes_asks_again_and_keeps_its_place(site):
    site.add("first")
    site.add("a", 3)
    site.clock.advance(FIRST_FALLBACK)
    site.add("b", 4)
    site.calls.clear()
    site.clock.advance(CYCLE)
    site.work()
    assert site.calls == ["a", "a"]
    site.calls.clear()
    assert site.serve() == [["a", "b"]]


@pytest.mark.parametrize("is_moved", [False, True])
def test_job_that_also_waits_for_a_signal_is_woken(site, is_moved):
    async def main(ctx):
        await asyncio.gather(ctx.wait_signal("go"), asyncio.to_thread(site.call, "task"))

    site.bench.define(main, "tasks")
    job_id = site.bench.add("tasks")
    site.work()
    if is_moved:
        site.control(Move(queue="other"), [job_id])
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
