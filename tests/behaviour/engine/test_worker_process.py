"""A worker process on real storage: claiming jobs, messages to and from the supervisor, and shutdown."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from django_belay.contract.actions import Cancel
from django_belay.contract.admission import Limits
from django_belay.contract.job import NewJob
from django_belay.engine.options import QueueOptions
from django_belay.engine.worker import process
from django_belay.exceptions import LeaseLost, Unavailable
from django_belay.storage.base import AckGroupError, Storage
from tests.behaviour.supervised import DEADLINE_S, MakeChild, eventually

pytestmark = pytest.mark.merge


@pytest.fixture(autouse=True)
def short_cleanup(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the wait at shutdown for jobs and acks that these tests block on purpose."""
    monkeypatch.setattr(process, "CLEANUP_S", 0.05)


def test_lease_is_reported_before_job_runs_and_dropped_after_ack(make_child: MakeChild) -> None:
    published: list[bool] = []

    def job(ctx: Any) -> None:
        seen = lambda: any(m["t"] == "held" and m["j"][0][0] == ctx.id for m in worker.messages)  # noqa: E731
        published.append(eventually(seen))

    worker = make_child(job)
    job_id = worker.add()
    worker.start()
    eventually(lambda: worker.state(job_id) == "succeeded")
    eventually(lambda: any(m["t"] == "done" and m["j"][0][0] == job_id for m in worker.messages))
    [held] = [m for m in worker.messages if m["t"] == "held"]
    assert published == [True]
    assert held["r"].startswith("bench:1:")


@pytest.mark.parametrize("operation", ["ack_and_claim", "list_queues"])
@pytest.mark.parametrize("is_down", [True, False])
def test_once_reports_whether_storage_was_unavailable(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch, operation: str, is_down: bool
) -> None:
    worker = make_child(lambda: None, once=True)
    job_id = worker.add()

    def down(*_: Any, **__: Any) -> Any:
        raise Unavailable("no answer")

    with monkeypatch.context() as patched:
        if is_down:
            patched.setattr(worker.bench.storage, operation, down)
        worker.start()
        [leaving] = eventually(lambda: [m for m in worker.messages if m["t"] == "leaving"])
    assert leaving["down"] is is_down
    eventually(lambda: worker.state(job_id) == ("ready" if is_down else "succeeded"))


def test_each_claim_round_has_unique_lease_holder(make_child: MakeChild) -> None:
    worker = make_child(lambda: None)
    worker.start()
    for _ in range(2):
        job_id = worker.add()
        eventually(lambda job_id=job_id: worker.state(job_id) == "succeeded")
    eventually(lambda: len({m["r"] for m in worker.messages if m["t"] == "held"}) == 2)


def test_global_concurrency_is_enforced(make_child: MakeChild) -> None:
    running, peak, lock, pair = [0], [0], threading.Lock(), threading.Barrier(2)

    def job() -> None:
        with lock:
            running[0] += 1
            peak[0] = max(peak[0], running[0])
        pair.wait(DEADLINE_S)
        time.sleep(0.01)  # Give a third job the chance to overlap.
        with lock:
            running[0] -= 1

    worker = make_child(job, queues={"default": QueueOptions(limit=10, limits=Limits(global_limit=2))})
    ids = [worker.add() for _ in range(12)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    assert peak[0] == 2


def test_full_queue_does_not_starve_other_queues(make_child: MakeChild) -> None:
    go = threading.Event()

    def job(ctx: Any) -> None:
        if ctx.job.queue == "slow":
            assert go.wait(DEADLINE_S)

    worker = make_child(
        job, queues={"slow": QueueOptions(limit=2), "quick": QueueOptions(limit=2)}, concurrency=4
    )
    slow = [worker.add("slow") for _ in range(5)]
    worker.start()
    eventually(lambda: [worker.state(job_id) for job_id in slow].count("running") == 2)
    quick = [worker.add("quick") for _ in range(8)]
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in quick))
    assert [worker.state(job_id) for job_id in slow].count("running") == 2
    go.set()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in slow))


def test_paused_queue_is_not_claimed_until_resumed(make_child: MakeChild) -> None:
    worker = make_child(lambda: None, queues={"default": QueueOptions(), "other": QueueOptions()})
    worker.start()
    worker.channel.send({"t": "queues", "q": [["default", {}, True]]})
    eventually(lambda: worker.bench.services.queues.paused)
    worker.wait_for_claim_loop()
    paused, other = worker.add(), worker.add("other")
    eventually(lambda: worker.state(other) == "succeeded")
    assert worker.state(paused) == "ready"
    worker.channel.send({"t": "queues", "q": []})
    eventually(lambda: worker.state(paused) == "succeeded")


def test_a_poke_wakes_a_sleeping_claim_loop(make_child: MakeChild) -> None:
    worker = make_child(lambda: None, busy_poll_s=600.0, idle_poll_s=600.0)
    worker.start()
    eventually(lambda: worker.process.producer.is_idle)
    job_id = worker.add()
    worker.channel.send({"t": "poke", "q": ["default"]})
    eventually(lambda: worker.state(job_id) == "succeeded")


def test_step_histories_of_resumed_jobs_are_prefetched(
    make_child: MakeChild, postgres_store: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Prefetching saves round trips only on PostgreSQL."""
    step_calls: list[int] = []

    def job(ctx: Any) -> Any:
        ctx.step("once", lambda: step_calls.append(ctx.id))
        return ctx.wait_signal("go")

    worker = make_child(job, busy_poll_s=600.0, idle_poll_s=600.0)
    storage, clock = worker.bench.storage, worker.bench.clock
    ids = [worker.add() for _ in range(4)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "awaiting" for job_id in ids))
    monkeypatch.setattr(storage, "get_steps", None)
    for job_id in ids:
        storage.put_signal(f"job:{job_id}", "go", job_id, now=clock.now())
    worker.channel.send({"t": "poke", "q": ["default"]})
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    assert sorted(step_calls) == ids


def test_lost_lease_interrupts_job_without_ack(make_child: MakeChild) -> None:
    started = threading.Event()
    raised: list[type[BaseException]] = []

    def job() -> None:
        deadline = time.monotonic() + DEADLINE_S
        try:
            started.set()
            while time.monotonic() < deadline:
                pass
        except LeaseLost:
            raised.append(LeaseLost)
            raise

    worker = make_child(job)
    job_id = worker.add()
    worker.start()
    held = eventually(lambda: [m for m in worker.messages if m["t"] == "held"])[0]
    assert started.wait(DEADLINE_S)
    worker.channel.send({"t": "lost", "j": [[job_id, held["r"]]]})
    eventually(lambda: raised and not worker.process.executor.active())
    assert worker.state(job_id) == "running"


def test_lost_lease_interrupts_while_loop(make_child: MakeChild) -> None:
    """The job stops without an ack even on Python versions where it could not catch the interrupt."""
    started = threading.Event()

    def job() -> None:
        deadline = time.monotonic() + DEADLINE_S
        started.set()
        while time.monotonic() < deadline:
            pass

    worker = make_child(job)
    job_id = worker.add()
    worker.start()
    held = eventually(lambda: [m for m in worker.messages if m["t"] == "held"])[0]
    assert started.wait(DEADLINE_S)
    worker.channel.send({"t": "lost", "j": [[job_id, held["r"]]]})
    eventually(lambda: not worker.process.executor.active())
    assert worker.state(job_id) == "running"


def test_unknown_kind_does_not_block_other_jobs(make_child: MakeChild) -> None:
    worker = make_child(lambda: None)
    now = worker.bench.clock.now()
    [foreign] = worker.bench.storage.insert_jobs([NewJob(kind="Elixir.Mailer", priority=-9)], now=now)
    known_id = worker.add()
    worker.start()
    eventually(lambda: worker.state(known_id) == "succeeded")
    row = eventually(
        lambda: row if (row := worker.bench.storage.get_job(foreign.job_id)).state == "ready" else None
    )
    assert (row.attempt, row.errors) == (0, [])


async def async_job() -> int:
    return 1


async def async_job_with_step(ctx: Any) -> int:
    return await ctx.step("one", lambda: 1)


@pytest.mark.parametrize(
    ("name", "job"),
    [("belay-job", lambda: 1), ("belay-event-loop", async_job), ("belay-async", async_job_with_step)],
)
def test_claimed_jobs_run_once_threads_can_be_started(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch, name: str, job: Callable[..., Any]
) -> None:
    """Starting a thread fails while the system is at its process limit."""
    start, failures = threading.Thread.start, 0

    def fail_to_start(thread: threading.Thread) -> None:
        nonlocal failures
        if thread.name.startswith(name) and failures < 5:
            failures += 1
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", fail_to_start)
    worker = make_child(job)
    ids = [worker.add() for _ in range(8)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    assert failures == 5
    assert {worker.bench.storage.get_job(job_id).attempt for job_id in ids} == {1}


def test_async_jobs_run_while_threads_cannot_be_started(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event loop's thread is already running."""
    start = threading.Thread.start

    def fail_to_start(thread: threading.Thread) -> None:
        if thread.name.startswith("belay-job"):
            raise RuntimeError("can't start new thread")
        start(thread)

    worker = make_child(async_job)
    worker.bench.define(lambda: 1, "ordinary")
    first = worker.add()
    worker.start()
    eventually(lambda: worker.state(first) == "succeeded")
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail_to_start)
        ordinary = worker.add(kind="ordinary")
        eventually(lambda: worker.state(ordinary) == "running")
        later = worker.add()
        eventually(lambda: worker.state(later) == "succeeded")
        assert worker.state(ordinary) == "running"
    eventually(lambda: worker.state(ordinary) == "succeeded")


def test_jobs_with_own_event_loops_run_concurrently(make_child: MakeChild) -> None:
    barrier = threading.Barrier(3)

    async def meet() -> int:
        return barrier.wait(DEADLINE_S)

    ways = {
        "runs": lambda: asyncio.run(meet()),
        "bridges": async_to_sync(meet),
        "plain": lambda: barrier.wait(DEADLINE_S),
    }
    worker = make_child(lambda way: ways[way]() and None)
    ids = [worker.add(input={"way": way}) for way in ways]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))


def test_a_running_job_can_be_cancelled_while_its_worker_stops(make_child: MakeChild) -> None:
    started, may_continue = threading.Event(), threading.Event()

    def job(ctx: Any) -> None:
        started.set()
        assert may_continue.wait(DEADLINE_S)
        ctx.step("never", lambda: pytest.fail("ran after the request"))

    worker = make_child(job)
    job_id = worker.add()
    worker.start()
    assert started.wait(DEADLINE_S)
    worker.channel.send({"t": "stop", "grace": DEADLINE_S})
    assert worker.process._stop.wait(DEADLINE_S)
    worker.bench.storage.control(Cancel(reason="enough"), [job_id], now=worker.bench.clock.now())
    may_continue.set()
    eventually(lambda: worker.state(job_id) == "cancelled")


def test_grace_period_is_measured_by_clock(make_child: MakeChild, monkeypatch: pytest.MonkeyPatch) -> None:
    """CPU-bound jobs prolong every sleep, so adding up requested sleeps would overrun the grace period."""
    elapsed_s, may_finish, started = 0.0, threading.Event(), threading.Event()

    def oversleep(seconds: float) -> None:
        nonlocal elapsed_s
        elapsed_s += seconds * 25

    worker = make_child(lambda: started.set() or may_finish.wait(DEADLINE_S))
    job_id = worker.add()
    worker.start()
    assert started.wait(DEADLINE_S)
    monkeypatch.setattr(process, "time", SimpleNamespace(monotonic=lambda: elapsed_s, sleep=oversleep))
    worker.channel.send({"t": "stop", "grace": 0.5})
    try:
        eventually(lambda: worker.state(job_id) == "ready")
        assert 0.5 <= elapsed_s <= 1
        assert worker.bench.storage.get_job(job_id).attempt == 0
    finally:
        may_finish.set()


def test_shutdown_completes_if_jobs_cannot_be_released(
    make_child: MakeChild, store: Storage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    may_finish, started = threading.Event(), threading.Event()
    worker = make_child(lambda: started.set() or may_finish.wait(DEADLINE_S))
    job_id = worker.add()
    worker.start()
    assert started.wait(DEADLINE_S)

    def fail_release(*_: Any, **__: Any) -> Any:
        raise AckGroupError([None], {0: Unavailable("connection refused")})

    monkeypatch.setattr(store, "release", fail_release)
    try:
        worker.stop()
        assert "Could not release 1 job at shutdown" in caplog.text
        assert worker.state(job_id) == "running"
    finally:
        may_finish.set()


def test_finished_job_with_pending_ack_is_not_released(
    make_child: MakeChild, store: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ack can hang on a half-open connection while others work. Releasing the job would rerun it."""
    ack_group, requested, may_respond = type(store).ack_group, threading.Event(), threading.Event()

    def fail_in_ack_thread(self: Storage, *args: Any, **kwargs: Any) -> Any:
        if threading.current_thread().name != "belay-ack":
            return ack_group(self, *args, **kwargs)
        requested.set()
        may_respond.wait(DEADLINE_S)
        raise Unavailable("no answer")

    monkeypatch.setattr(type(store), "ack_group", fail_in_ack_thread)
    worker = make_child(lambda: 1)
    job_id = worker.add()
    worker.start()
    try:
        assert requested.wait(DEADLINE_S)
        worker.stop()
    finally:
        may_respond.set()
    assert worker.state(job_id) == "succeeded"


def test_pending_ack_is_written_even_if_release_fails(
    make_child: MakeChild, store: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    ack_group, may_finish = type(store).ack_group, threading.Event()

    def fail_in_ack_thread(self: Storage, *args: Any, **kwargs: Any) -> Any:
        if threading.current_thread().name == "belay-ack":
            raise Unavailable("no answer")
        return ack_group(self, *args, **kwargs)

    def locked(*_: Any, **__: Any) -> Any:
        raise AckGroupError([None], {0: Unavailable("the row is locked")})

    monkeypatch.setattr(type(store), "ack_group", fail_in_ack_thread)
    monkeypatch.setattr(store, "release", locked)
    worker = make_child(lambda number: number == 0 or may_finish.wait(DEADLINE_S))
    finished, running = worker.add(input={"number": 0}), worker.add(input={"number": 1})
    worker.start()
    eventually(lambda: worker.process.acks.pending == 1 and len(worker.process.executor.active()) == 1)
    try:
        worker.stop()
    finally:
        may_finish.set()
    assert (worker.state(finished), worker.state(running)) == ("succeeded", "running")


def test_hanging_claim_does_not_extend_grace_period(
    make_child: MakeChild, store: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_finish, may_respond, requested = threading.Event(), threading.Event(), threading.Event()
    worker = make_child(lambda: may_finish.wait(3 * DEADLINE_S) and None, shutdown_grace_s=3 * DEADLINE_S)
    job_id = worker.add()
    worker.start()
    eventually(lambda: worker.state(job_id) == "running")
    claim = store.ack_and_claim

    def slow(*args: Any, **kwargs: Any) -> Any:
        requested.set()
        may_respond.wait(3 * DEADLINE_S)
        return claim(*args, **kwargs)

    monkeypatch.setattr(type(store), "ack_and_claim", lambda self, *args, **kwargs: slow(*args, **kwargs))
    try:
        assert requested.wait(DEADLINE_S)
        worker.channel.send({"t": "stop", "grace": 0.2})
        eventually(lambda: worker.state(job_id) == "ready")
    finally:
        may_respond.set()
        may_finish.set()
