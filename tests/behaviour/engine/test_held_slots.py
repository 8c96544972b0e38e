"""Steps that wait in place, for a backoff or a rate limit, in a worker process."""

import asyncio
import threading
from collections import Counter
from datetime import timedelta
from unittest.mock import Mock

import pytest

from django_belay import current_step, step
from django_belay.contract.admission import Limits, Partition
from django_belay.engine.durable.limits import throttling
from django_belay.engine.interruptible import Resource
from django_belay.engine.options import QueueOptions
from django_belay.engine.run import current_run
from django_belay.engine.waiting.held_slots import HeldSlots, Hold
from django_belay.exceptions import StepTimeout
from django_belay.records.quotas import Quota
from tests.behaviour.supervised import eventually
from tests.behaviour.workbench import Workbench

pytestmark = pytest.mark.merge

RATES = {
    "crm": (Quota(allowed=1, period_s=100),),
    "fast": (Quota(allowed=4, period_s=1),),
}
LONG = {"max_attempts": 2, "backoff": [600], "wait_in_place": 6000}


def backs_off():
    step(name="fail")(lambda: 1 / 0)()


async def backs_off_in_tasks():
    @step
    async def fail():
        raise ConnectionError

    await asyncio.gather(fail(), fail())


def is_throttled():
    for _ in range(2):
        step(name="fetch", rate="crm")(lambda: None)()


async def is_throttled_in_tasks():
    @step(rate="crm")
    async def fetch():
        pass

    await asyncio.gather(fetch(), fetch(), fetch())


@pytest.fixture
def asks_once(monkeypatch):
    """Keep a throttled call from asking again. It would briefly drop its hold, and park behind any parked job."""
    for name in ("RENEWAL", "SEARCH_INTERVAL"):
        monkeypatch.setattr(throttling, name, timedelta(seconds=90))


FIVE = {"queues": {"default": QueueOptions(limit=5)}}


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("function", "options", "queue"),
    [
        *(
            (one, FIVE, "default")
            for one in (backs_off, backs_off_in_tasks, is_throttled, is_throttled_in_tasks)
        ),
        (backs_off, {"queues": {"default": QueueOptions(limits=Limits(global_limit=5))}}, "default"),
        (backs_off, {"queues": dict.fromkeys(("default", "mail"), QueueOptions()), "concurrency": 5}, "mail"),
    ],
)
@pytest.mark.usefixtures("asks_once")
def test_waits_hold_half_of_the_slots_only_while_other_jobs_are_due(make_child, function, options, queue):
    worker, release = make_child(function, step_defaults=LONG, rates=RATES, **options), threading.Event()
    worker.bench.define(lambda: release.wait(60), "healthy")
    waiting = [worker.add() for _ in range(5)]
    worker.start()
    eventually(lambda: len(worker.bench.services.held_slots._held) == 5)
    worker.wait_for_claim_loop()
    assert Counter(map(worker.state, waiting)) == {"running": 5}

    healthy = [worker.add(queue, kind="healthy") for _ in range(4)]
    eventually(lambda: Counter(map(worker.state, healthy))["running"] >= 2)
    worker.wait_for_claim_loop()
    eventually(lambda: Counter(map(worker.state, waiting)) == {"running": 3, "ready": 2})
    release.set()


@pytest.mark.first_case
@pytest.mark.parametrize("function", [backs_off, backs_off_in_tasks, is_throttled, is_throttled_in_tasks])
@pytest.mark.usefixtures("asks_once")
def test_wait_parks_when_another_job_needs_its_connection(make_child, function):
    worker = make_child(function, step_defaults=LONG, rates=RATES)
    waiting, held = [worker.add() for _ in range(2)], worker.bench.services.held_slots._held
    worker.start()
    eventually(lambda: len(held) == 2)
    run = eventually(lambda: next(iter(held.copy()), None))
    run.resources["connection"] = Mock(Resource, is_scarce=lambda: True, is_in_transaction=lambda: False)
    eventually(lambda: worker.state(run.job.id) == "ready")
    assert Counter(map(worker.state, waiting)) == {"ready": 1, "running": 1}
    assert worker.bench.storage.get_job(run.job.id).attempt == 0


@pytest.mark.parametrize("is_polling", [False, True])
@pytest.mark.release
def test_job_that_is_asked_to_park_asks_again_only_if_work_outside_steps_prevents_it(make_child, is_polling):
    runs, calls = [], []

    @step(rate="fast")
    async def fetch(number):
        calls.append(number)
        await asyncio.sleep(0 if is_polling else 2)  # This outlasts the wait of the calls that have left.

    async def poll():
        while is_polling and len(calls) < 5:
            await asyncio.sleep(0.01)

    async def main():
        runs.append(1)
        await asyncio.gather(poll(), *map(fetch, range(5)))

    worker = make_child(main, rates=RATES)
    slots, job_id = worker.bench.services.held_slots, worker.add()
    slots.on_held = lambda: len(runs) == 1 and slots.park_all()
    worker.start()
    eventually(lambda: worker.state(job_id) == "succeeded")
    assert (len(runs), len(calls)) == (1 if is_polling else 2, 5)


def test_one_run_that_can_park_frees_a_connection(clock, monkeypatch):
    slots, runs = HeldSlots(), [Mock() for _ in range(4)]
    runs[3].holds_scarce_resource.return_value = False
    for served, run in enumerate(runs):
        slots.set_held(run, Hold(served != 2, served, clock.now()))
    monkeypatch.setattr("django_belay.engine.waiting.held_slots.RELEASE_S", 3600)
    for _ in range(2):  # The first run has yet to release its connection.
        slots.free_scarce_resource()
    assert list(slots._held) == [runs[0], runs[2], runs[3]]
    monkeypatch.setattr("django_belay.engine.waiting.held_slots.RELEASE_S", -1)
    for _ in range(2):
        slots.free_scarce_resource()
    assert list(slots._held) == runs[2:]


def test_draining_process_leaves_held_slots_to_its_replacement(make_child):
    worker = make_child(backs_off, step_defaults=LONG, concurrency=2)
    waiting = [worker.add() for _ in range(2)]
    worker.start()
    eventually(lambda: len(worker.bench.services.held_slots._held) == 2)
    worker.process.stop(None)
    eventually(lambda: Counter(map(worker.state, waiting)) == {"ready": 2})


@pytest.mark.usefixtures("asks_once")
def test_waits_in_place_go_by_priority(make_child):
    worker = make_child(
        lambda: step(name="fetch", rate="crm")(lambda: None)(), step_defaults=LONG, rates=RATES
    )
    held = worker.bench.services.held_slots._held
    worker.start()
    first = worker.add()
    eventually(lambda: worker.state(first) == "succeeded")
    ids = []
    for priority in (5, 0, -5):
        ids.append(worker.add(priority=priority))
        eventually(lambda: len(held) == len(ids))
    assert [run.job.id for run in sorted(held.copy(), key=held.get)] == ids[::-1]


def test_longest_turn_parks_first_and_longest_wait_last(clock):
    slots, now = HeldSlots(), clock.now()
    holds = [
        Hold(True, 9, now),
        Hold(True, 1, now),
        Hold(True, 0, now),
        Hold(True, 0, now - timedelta(seconds=1)),
    ]
    runs = [Mock() for _ in holds]
    for index in (2, 0, 3, 1):
        slots.set_held(runs[index], holds[index])
    for run in runs[:3]:
        assert slots.find_excess(1).run is run
        slots.park(run)
    assert slots.find_excess(1) is None
    for run in runs[:2]:
        slots.set_held(run, Hold(False, 9, now))
    assert slots.find_excess(4).run is runs[3]
    slots.park(runs[3])
    assert slots.find_excess(1) is None


@pytest.mark.parametrize("is_for_limit", [False, True])
def test_only_slot_is_given_up_by_a_wait_for_a_limit_but_not_by_a_backoff(clock, is_for_limit):
    slots, run = HeldSlots(), Mock()
    slots.set_held(run, Hold(True, 0, clock.now(), is_for_limit))
    assert (bool(slots.find_excess(1)), slots.find_excess(2)) == (is_for_limit, None)


@pytest.mark.parametrize("is_behind", [False, True])
def test_only_slot_is_passed_to_a_job_whose_ticket_comes_first(clock, is_behind):
    slots = HeldSlots()
    slots.set_held(Mock(), Hold(True, 0, clock.now(), is_for_limit=True, is_behind=is_behind))
    assert slots.find_excess(1).needs_rank != is_behind


@pytest.mark.parametrize(
    ("slots", "woken", "hold", "at_once", "later"),
    [
        (2, 2, {"can_park": False}, True, True),
        (2, 2, {"can_park": True}, True, True),
        (2, 2, {"can_park": True, "is_behind": True}, False, True),
        (2, 2, None, False, True),
        (1, 1, {"can_park": False}, False, True),
        (2, 1, {"can_park": False}, False, False),
        (5, 3, {"can_park": False}, False, False),
    ],
)
def test_woken_jobs_pass_a_slot_on_if_they_have_more_than_half(
    clock, monkeypatch, slots, woken, hold, at_once, later
):
    held, runs = HeldSlots(), [Mock(has_ended=False, job=Mock(queue="q")) for _ in range(woken)]
    for run in runs:
        if hold:
            held.set_held(run, Hold(served=0, since=clock.now(), is_woken=True, **hold))
        else:
            held.note_woken(run)
    for kept_s, expected in (3600, at_once), (0, later):
        monkeypatch.setattr("django_belay.engine.waiting.held_slots.MAX_KEPT_S", kept_s)
        assert held.must_pass_slot("q", slots=slots) == expected
    assert held.list_woken_queues() == {"q"}
    for run in runs:
        run.has_ended = True
    assert held.list_woken_queues() == set()


FAIR = Limits(partition=Partition(column="input", key="tenant"), fair=True)


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("slots", "is_working", "limits", "has_turn", "parks_for"),
    [
        (1, False, Limits(), False, [-1]),
        (1, False, FAIR, True, [-1]),
        (1, False, FAIR, False, [-1, 0]),
        (1, True, Limits(), False, [-1]),
        (2, True, Limits(), False, [-1, 0, 1]),
        (2, False, Limits(), False, [-1, 0, 1]),
    ],
)
def test_only_slot_goes_only_to_a_job_that_outranks_its_holder(
    make_child, slots, is_working, limits, has_turn, parks_for
):
    def wait():
        with held.hold(current_run.get(), hold) as request:
            eventually(lambda: request.done() or release.is_set())
            parked.append(request.done())
        release.wait(60)

    worker = make_child(wait, queues={"default": QueueOptions(limit=slots, limits=limits)})
    held, release, parked = worker.bench.services.held_slots, threading.Event(), []
    hold = Hold(
        True, 0, worker.bench.clock.now(), is_for_limit=True, is_working=is_working, has_turn=has_turn
    )
    worker.bench.define(lambda: None, "other")
    for _ in range(slots):
        worker.add()
    worker.start()
    eventually(lambda: len(held._held) == slots)
    for priority in (1, 0, -1):
        worker.add(kind="other", priority=priority)
        if priority in parks_for:
            eventually(lambda: parked)
            break
        worker.wait_for_claim_loop()
        assert len(held._held) == slots
    release.set()
    assert parked[0]


@pytest.mark.parametrize("is_nested", [False, True])
def test_hold_tells_whether_other_steps_are_running(make_child, is_nested):
    @step(rate="crm", wait_in_place=6000)
    async def fetch(delay):
        await asyncio.sleep(delay)

    async def fetch_twice():
        await fetch(0)
        await fetch(0)

    async def main():
        if is_nested:
            await step(name="outer")(fetch_twice)()
        else:
            await asyncio.gather(fetch_twice(), step(name="slow")(asyncio.sleep)(60))

    worker = make_child(main, rates=RATES)
    worker.add()
    worker.start()
    [hold] = eventually(lambda: list(worker.bench.services.held_slots._held.values()))
    assert hold.is_working != is_nested


def test_queue_has_a_slot_for_each_key_until_more_are_busy_at_once(clock):
    def park(key, queue="default"):
        return slots.has_slot_for_key(
            queue, key, slots=2, until=clock.now() + timedelta(seconds=1), now=clock.now()
        )

    slots = HeldSlots()
    assert [park(key) for key in "abacda"] == [True, True, True, False, False, False]
    assert park("a", "other")
    clock.advance(1)
    assert park("b")


def test_short_wait_for_a_limit_needs_no_replay(make_child):
    runs, starts = [], []

    def main():
        runs.append(1)
        for _ in range(3):
            step(name="fetch", rate="fast")(lambda: starts.append(1))()

    worker = make_child(main, rates=RATES)
    ids = [worker.add(), worker.add()]
    worker.start()
    eventually(lambda: set(map(worker.state, ids)) == {"succeeded"})
    assert (len(runs), len(starts)) == (2, 6)


def test_wait_for_a_limit_extends_only_the_timeouts_around_it(make_child):
    timed_out = []

    @step(timeout=0.05, max_attempts=1)
    async def hang():
        await asyncio.sleep(600)

    async def main():
        task = asyncio.ensure_future(step(timeout=600)(is_throttled_in_tasks)())
        try:
            await hang()
        except StepTimeout:
            timed_out.append(True)
        await task

    worker = make_child(main, step_defaults=LONG, rates=RATES)
    worker.add()
    worker.start()
    assert eventually(lambda: timed_out)


@pytest.mark.parametrize(
    ("failed_s", "options", "state"),
    [
        (1, {}, "succeeded"),
        (20, {}, "ready"),
        (1, {"timeout": 100}, "ready"),
        (20, {"max_attempts": 2}, "succeeded"),
    ],
)
def test_default_attempt_that_might_time_out_gets_a_new_run(driver, failed_s, options, state):
    @step(**options)
    def fetch(seconds):
        if current_step().attempt == 1:
            current_run.get().started_at -= seconds
            raise ConnectionError

    bench = Workbench(driver.store, driver.clock, step_defaults={**LONG, "backoff": [0]})
    bench.define(lambda: fetch(failed_s), timeout=100)
    assert bench.run().state == state
