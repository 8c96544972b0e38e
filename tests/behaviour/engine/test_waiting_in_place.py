"""A job waits in place if it has the option ``wait_in_place``."""

import asyncio
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from unittest import mock

import pytest

from django_belay import step
from django_belay.contract import envelope
from django_belay.contract.actions import Cancel
from django_belay.contract.admission import Limits
from django_belay.contract.job import Lease
from django_belay.engine.contexts.sync_context import get_job_run
from django_belay.engine.durable.concurrency import in_place
from django_belay.engine.interruptible import Resource
from django_belay.engine.metrics.rollups import Recorder
from django_belay.engine.options import QueueOptions
from django_belay.engine.services import Services
from django_belay.engine.waiting import in_place_waits
from django_belay.engine.waiting.in_place_waits import InPlaceWaits
from django_belay.engine.worker.async_executor import MAX_BLOCKING_THREADS
from django_belay.exceptions import SignalTimeout, Unavailable
from django_belay.records.messages import Inbox
from django_belay.records.reserved import IN_PLACE, SIGNAL_POKE
from django_belay.storage.base import NewStep
from tests.behaviour.supervised import DEADLINE_S, eventually

pytestmark = pytest.mark.merge

LONG_S = 10 * DEADLINE_S
NO_POLLS = {"busy_poll_s": LONG_S, "idle_poll_s": LONG_S}


class Job:
    """A job in a worker process. With ``records`` in its history, its first run counts as a resume."""

    def __init__(
        self,
        make_child,
        function,
        definition=None,
        *,
        wait_in_place=LONG_S,
        records=0,
        max_attempts=5,
        copies=1,
        **options,
    ):
        self.runs = 0
        hooks = {"wants_start": lambda: True, "job_started": self.count_run}
        definition = {"wait_in_place": wait_in_place, **(definition or {})}
        self.worker = make_child(function, definition, hooks=hooks, **options)
        self.worker.bench.define(lambda value: value, "echo")
        self.store, self.now = self.worker.bench.storage, self.worker.bench.clock.now
        ids = [self.worker.add(max_attempts=max_attempts) for _ in range(copies)]
        self.id = ids[0]
        for job_id, number in itertools.product(ids, range(records)):
            self.store.put_step(job_id, NewStep(name=f"earlier {number}", value=b"null"), now=self.now())
        if records:
            self.store.release([Lease.from_job(self.worker.bench.claim()[0]) for _ in ids], now=self.now())
        claimed_at = self.now()  # A claim in the same millisecond would look like the job's first.
        eventually(lambda: self.now() - claimed_at > timedelta(milliseconds=1))
        self.worker.start()

    def count_run(self, ctx):
        self.runs += ctx.id == self.id

    @property
    def state(self):
        return self.worker.state(self.id)

    def is_in_place(self):
        return any(entry.run.job.id == self.id for entry in list(self.worker.process.in_place_waits._entries))

    def signal(self, name="go"):
        self.store.put_signal(f"job:{self.id}", name, name, now=self.now())

    def result(self):
        job = eventually(lambda: (job := self.store.get_job(self.id)).finished_at and job)
        assert (job.state, job.attempt) == ("succeeded", 1), job.errors
        return envelope.decode(job.result)


@pytest.fixture
def start(make_child):
    return lambda *args, **options: Job(make_child, *args, **options)


def waits(ctx):
    return ctx.wait_signal("go")


async def waits_async(ctx):
    return await ctx.wait_signal("go")


async def waits_in_tasks(ctx):
    return (await ctx.first(go=ctx.wait_signal("go"), late=ctx.sleep("late", 3600)))[1]


def waits_in_a_race(ctx):
    return ctx.first(go=lambda: ctx.wait_signal("go"), other=ctx.receive)[1]


WAITS = pytest.mark.parametrize("function", [waits, waits_async, waits_in_tasks, waits_in_a_race])


@WAITS
def test_run_continues_when_it_is_notified_of_its_signal(start, function):
    job = start(function, **NO_POLLS)
    eventually(job.is_in_place)
    job.signal()
    job.worker.channel.send({"t": "poke", "q": [SIGNAL_POKE]})
    assert (job.result(), job.runs) == ("go", 1)


def every_wait(ctx):
    ctx.sleep("pause", 0.02)
    with pytest.raises(SignalTimeout):
        ctx.wait_signal("never", timeout=0.02)
    return [ctx.map_children(f"child {n}", "echo", [{"value": n}])[0] for n in range(3)]


async def every_wait_async(ctx):
    await ctx.first(pause=ctx.sleep("pause", 0.02), never=ctx.wait_signal("never"))
    return [(await ctx.map_children(f"child {n}", "echo", [{"value": n}]))[0] for n in range(3)]


@pytest.mark.parametrize("function", [every_wait, every_wait_async])
def test_sleeps_and_child_jobs_need_no_poll_or_notification(start, function):
    job = start(function, **NO_POLLS)
    assert (job.result(), job.runs) == ([0, 1, 2], 1)


def test_parked_job_is_claimed_when_it_is_due_without_a_poll(start):
    snoozes = [0.3]
    job = start(lambda ctx: ctx.snooze(snoozes.pop()) if snoozes else "done", **NO_POLLS)
    assert (job.result(), job.runs) == ("done", 2)


def test_message_arrives_without_a_notification(start):
    job = start(lambda ctx: ctx.receive().payload)
    eventually(job.is_in_place)
    job.store.put_message(Inbox.of_id(job.id), "0" * 32, "hello", now=job.now())
    assert (job.result(), job.runs) == ("hello", 1)


@pytest.mark.first_case
@pytest.mark.parametrize(
    "options",
    [
        {"wait_in_place": None, "records": 10},
        {"max_attempts": 1},
        {"wait_in_place": 0},
        {"wait_in_place": 0.05},
        {"queues": {"default": QueueOptions(limit=1)}},
        {"concurrency": 1},
        {"queues": {"default": QueueOptions(limits=Limits(global_limit=5))}},
    ],
    ids=[
        "default",
        "last attempt",
        "off",
        "too long",
        "one slot",
        "one thread",
        "shared limit",
    ],
)
def test_run_parks(start, options):
    job = start(waits, **options)
    eventually(lambda: job.state == "awaiting")
    job.signal()
    assert (job.result(), job.runs) == ("go", 2)


def sleeps_twice(ctx):
    ctx.sleep("poll", 0)
    ctx.sleep("poll", LONG_S / 2)


def catches_an_error(ctx):
    with suppress(ValueError):
        ctx.step("parse", int, "x")
    ctx.sleep("poll", LONG_S / 2)


def waits_in_a_thread(ctx):
    with ThreadPoolExecutor() as pool:
        pool.submit(ctx.sleep, "poll", LONG_S / 2).result()


def test_sleep_in_a_thread_pool_parks(start):
    job = start(waits_in_a_thread)
    eventually(lambda: job.runs and job.state == "ready")


@pytest.mark.parametrize("function", [sleeps_twice, catches_an_error])
def test_sleep_waits_in_place(start, function):
    eventually(start(function).is_in_place)


def test_sleep_beyond_the_limit_parks_at_once(start):
    job = start(lambda ctx: ctx.sleep("long", 2 * LONG_S))
    eventually(lambda: job.runs and job.state == "ready")


def test_run_that_has_left_its_history_is_frozen(start):
    def main(ctx):
        if not spawned:
            spawned.append(ctx.map_children("once", "echo", [{"value": 1}]))
            ctx.snooze(0)
        ctx.wait_signal("go")

    spawned = []
    job = start(main)
    eventually(lambda: job.state == "paused")
    assert "without reaching 'once'" in job.store.get_job(job.id).errors[-1]["error"]


@WAITS
def test_cancellation_ends_the_wait(start, function):
    job = start(function)
    eventually(job.is_in_place)
    job.store.control(Cancel(), [job.id], now=job.now())
    eventually(lambda: job.state == "cancelled")


def test_job_that_is_cancelled_before_its_signal_does_not_continue(start):
    continued = []
    job = start(lambda ctx: continued.append(ctx.wait_signal("go")), **NO_POLLS)
    eventually(job.is_in_place)
    job.store.control(Cancel(), [job.id], now=job.now())
    job.signal()
    job.worker.channel.send({"t": "poke"})
    eventually(lambda: job.state == "cancelled")
    assert not continued


def test_marker_is_removed_once_the_run_is_busy(start):
    def has_marker():
        return job.store.find_signal([f"job:{job.id}"], IN_PLACE) is not None

    may_finish = threading.Event()
    job = start(lambda ctx: ctx.wait_signal("go") and may_finish.wait(LONG_S))
    eventually(has_marker)
    job.signal()
    eventually(lambda: not has_marker())
    assert job.state == "running"
    may_finish.set()


def pause_queue(job):
    job.store.pause_queue("default", now=job.now())
    job.worker.sync()


def need_connection(job):
    [run] = job.worker.process.executor.active()
    run.resources["connection"] = mock.Mock(Resource, is_scarce=lambda: True)


def lose_storage(job):
    job.store.check_waits = mock.Mock(side_effect=Unavailable("down"))


@pytest.mark.first_case
@pytest.mark.parametrize(
    "event",
    [
        lambda job: job.worker.channel.send({"t": "drain"}),
        lambda job: job.worker.channel.send({"t": "hold", "on": True}),
        pause_queue,
        need_connection,
        lose_storage,
    ],
    ids=["shutdown", "paused process", "paused queue", "scarce connection", "outage"],
)
@pytest.mark.parametrize("function", [waits, waits_in_tasks])
def test_waiting_run_parks_without_using_an_attempt(start, function, event):
    job = start(function)
    eventually(job.is_in_place)
    event(job)
    eventually(lambda: job.state == "awaiting")
    vars(job.store).pop("check_waits", None)
    assert job.store.get_job(job.id).attempt == 0


@pytest.mark.parametrize("options", [{"queues": {"default": QueueOptions(limit=2)}}, {"concurrency": 2}])
def test_run_gives_its_slot_to_other_jobs(start, options):
    job, together = start(waits, **options), threading.Barrier(2, timeout=DEADLINE_S)
    job.worker.bench.define(lambda: together.wait(), "pair")
    eventually(job.is_in_place)
    pair = [job.worker.add(kind="pair", max_attempts=1) for _ in range(2)]
    eventually(lambda: {job.worker.state(job_id) for job_id in pair} == {"succeeded"})
    eventually(lambda: job.state == "awaiting")


def test_run_with_the_shortest_history_gives_way():
    services = Services(storage=None, clock=None, registry=None)
    waits = InPlaceWaits(None, None, services.queues, services.options)
    waits.has_room = lambda queue: True
    run = mock.Mock(is_interrupted=False, holds_scarce_resource=lambda: False, **{"job.queue": "default"})
    results = [waits.add(run, None, LONG_S, LONG_S, records) for records in (20, 10, 30)]
    waits.has_room = lambda queue: False
    waits.park_if_full()
    assert [result.done() for result in results] == [False, True, False]


@pytest.mark.first_case
def test_waiting_does_not_count_toward_the_timeout(start):
    job = start(waits, {"timeout": 2})
    eventually(lambda: any(message["t"] == "extend" for message in job.worker.messages))
    job.signal()
    assert (job.result(), job.runs) == ("go", 1)


def test_waiting_does_not_count_as_run_time(start):
    def main(ctx):
        began = time.perf_counter()
        ctx.wait_signal("go")
        return time.perf_counter() - began

    with mock.patch.object(Recorder, "count_run") as count_run:
        job = start(main)
        eventually(job.is_in_place)
        [run] = job.worker.process.executor.active()
        time.sleep(time.monotonic() - run.started_at + 0.5)  # The wait must outlast the rest of the run.
        job.signal()
        waited_s = job.result()
    assert count_run.call_args.args[2] < waited_s


def test_wait_inside_a_step_with_a_timeout_parks(start):
    job = start(lambda ctx: step(name="timed", timeout=LONG_S)(lambda: ctx.wait_signal("go"))())
    eventually(lambda: job.state == "awaiting")


def test_run_waits_in_place_after_a_step_with_a_timeout_has_failed(start):
    def main(ctx):
        with suppress(ValueError):
            step(name="timed", timeout=LONG_S, backoff=[0])(lambda: int("x"))()
        ctx.wait_signal("go")

    eventually(start(main).is_in_place)


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        pytest.param({}, 1, id="helpful"),
        pytest.param({"records": 0}, 0, id="short history"),
        pytest.param({"wait_in_place": 0}, 0, id="declined"),
        pytest.param({"max_attempts": 1}, 0, id="last attempt"),
        pytest.param({"concurrency": 1}, 0, id="one thread"),
        pytest.param({"queues": {"default": QueueOptions(limits=Limits(global_limit=5))}}, 0, id="limit"),
    ],
)
def test_option_is_suggested_once_where_it_would_help(start, monkeypatch, caplog, options, expected):
    monkeypatch.setattr(in_place, "MANY_RECORDS", 10)
    monkeypatch.setattr(in_place_waits, "SUGGEST_AFTER", 2)
    options = {"wait_in_place": None, "records": 10, **options}
    job = start(lambda ctx: [ctx.wait_signal(name) for name in "abcd"], **options)
    for name in "abcd":
        eventually(lambda: job.state == "awaiting")
        job.signal(name)
    assert job.result() == list("abcd")
    assert caplog.text.count("@job(wait_in_place=") == expected


def test_wake_ups_do_not_extend_the_limit_of_a_wait(start, store):
    check_waits = store.check_waits
    with mock.patch.object(store, "check_waits", lambda *args: (check_waits(*args)[0], [0])):
        job = start(waits, wait_in_place=0.05)
        eventually(lambda: job.state == "awaiting")


def test_run_that_has_lost_its_lease_does_not_continue(start):
    continued = []
    job = start(lambda ctx: continued.append(ctx.wait_signal("go")), **NO_POLLS)
    eventually(job.is_in_place)
    job.store.release([Lease.from_job(job.store.get_job(job.id))], now=job.now() + timedelta(hours=1))
    job.signal()
    job.worker.channel.send({"t": "poke"})
    eventually(lambda: not job.worker.process.leases.all())
    assert (continued, job.state) == ([], "ready")


def test_timeout_starts_again_after_a_wait(start):
    def main(ctx):
        began = time.monotonic()
        time.sleep(0.2)
        worked_s = time.monotonic() - began
        ctx.wait_signal("go")
        return get_job_run(ctx).run.waited_s > worked_s

    job = start(main)
    eventually(job.is_in_place)
    job.signal()
    assert job.result()


def test_asyncio_timeout_around_a_wait_is_still_refused(start):
    async def main(ctx):
        async with asyncio.timeout(LONG_S):
            await ctx.wait_signal("go")

    job = start(main)
    errors = eventually(lambda: job.store.get_job(job.id).errors)
    assert "cannot fire while the job is suspended" in errors[0]["error"]


def test_async_runs_wait_without_threads(start):
    count = MAX_BLOCKING_THREADS + 1
    job = start(waits_async, copies=count, queues={"default": QueueOptions(limit=2 * count)})
    eventually(lambda: len(job.worker.process.in_place_waits._entries) == count)
