"""Queues in a running worker process: stored options, adaptive concurrency and fairness."""

from __future__ import annotations

import threading
import time
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from django_belay.contract.admission import Limits
from django_belay.contract.job import Lease
from django_belay.engine.options import QueueOptions
from django_belay.engine.worker import planner, producer
from django_belay.exceptions import Contended, Unavailable
from django_belay.storage.base import ClaimRound, Demand
from tests.behaviour.operations import claim_unlimited
from tests.behaviour.supervised import DEADLINE_S, MakeChild, eventually


class ConcurrencyCounter:
    """A job body that counts concurrent calls and blocks until ``go`` is set."""

    def __init__(self) -> None:
        self.go = threading.Event()
        self.running = 0
        self.peak = 0
        self._lock = threading.Lock()

    def __call__(self) -> None:
        with self._lock:
            self.running += 1
            self.peak = max(self.peak, self.running)
        assert self.go.wait(DEADLINE_S)
        with self._lock:
            self.running -= 1


def make_counted_job() -> tuple[ConcurrencyCounter, Any]:
    counter = ConcurrencyCounter()

    def job() -> None:
        counter()

    return counter, job


def test_stored_options_apply_to_first_claim(make_child: MakeChild) -> None:
    counter, job = make_counted_job()
    worker = make_child(job)
    worker.bench.storage.put_queue("default", {"global_limit": 1}, now=worker.bench.clock.now())
    ids = [worker.add() for _ in range(5)]
    worker.start()
    eventually(lambda: counter.running == 1)
    counter.go.set()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    assert counter.peak == 1


def test_concurrency_can_be_raised_while_jobs_run(make_child: MakeChild) -> None:
    counter, job = make_counted_job()
    worker = make_child(job, queues={"default": QueueOptions(limit=1)})
    ids = [worker.add() for _ in range(5)]
    worker.start()
    eventually(lambda: counter.running == 1)
    worker.put_queue("default", limit=3)
    eventually(lambda: counter.running == 3)
    counter.go.set()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    assert counter.peak == 3


def test_dynamic_queue_is_served_until_deleted(make_child: MakeChild) -> None:
    worker = make_child(lambda: None)
    worker.start()
    worker.put_queue("new", limit=2)
    job_id = worker.add("new")
    eventually(lambda: worker.state(job_id) == "succeeded")
    worker.bench.storage.delete_queue("new")
    worker.sync()
    eventually(lambda: "new" not in worker.bench.services.queues.served)
    worker.wait_for_claim_loop()
    late, marker = worker.add("new"), worker.add()
    eventually(lambda: worker.state(marker) == "succeeded")
    assert worker.state(late) == "ready"


def test_invalid_stored_options_are_ignored(make_child: MakeChild) -> None:
    worker = make_child(lambda: None)
    worker.put_queue("default", limit="lots", rate={"allowed": -1})
    worker.start()
    job_id = worker.add()
    eventually(lambda: worker.state(job_id) == "succeeded")


def test_adaptive_concurrency_follows_load(make_child: MakeChild) -> None:
    counter, job = make_counted_job()
    worker = make_child(job, queues={"default": QueueOptions(limit=8, min_limit=1)})
    ids = [worker.add() for _ in range(20)]
    worker.start()
    eventually(lambda: counter.running == 8)
    counter.go.set()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    producer = worker.process.producer
    eventually(
        lambda: producer.planner._adaptive.get_limits(worker.bench.services.queues.served) == {"default": 1}
    )


def test_paused_process_claims_nothing(make_child: MakeChild) -> None:
    worker = make_child(lambda: None)
    worker.start()
    worker.channel.send({"t": "hold", "on": True})
    eventually(lambda: worker.process.producer._is_paused)
    worker.wait_for_claim_loop()
    job_id = worker.add()
    worker.channel.send({"t": "poke"})
    worker.wait_for_claim_loop()
    assert worker.state(job_id) == "ready"
    worker.channel.send({"t": "hold", "on": False})
    eventually(lambda: worker.state(job_id) == "succeeded")


@pytest.mark.merge
def test_long_backlog_does_not_starve_other_queues(make_child: MakeChild) -> None:
    finished: list[str] = []

    def job(ctx: Any) -> None:
        finished.append(ctx.job.queue)

    queues = {name: QueueOptions(limit=4) for name in ("long", "short", "rated")}
    worker = make_child(job, queues=queues, concurrency=4)
    worker.bench.storage.put_queue("rated", {"global_limit": 4}, now=worker.bench.clock.now())
    ids = [worker.add("long") for _ in range(300)]
    ids += [worker.add(queue) for queue in ("short", "rated") for _ in range(10)]
    worker.start()
    eventually(lambda: len(finished) == len(ids))
    for queue in ("short", "rated"):
        last = len(finished) - finished[::-1].index(queue)
        assert finished[:last].count("long") < 150, f"Queue {queue!r} waited for most of the long backlog."


def test_two_backlogs_share_one_slot_equally(make_child: MakeChild) -> None:
    """A queue must not get the shares of the empty queues that precede it."""
    finished: list[str] = []

    def job(ctx: Any) -> None:
        finished.append(ctx.job.queue)

    names = ("one", *(f"empty {n}" for n in range(5)), "other")
    worker = make_child(job, queues={name: QueueOptions(limit=4) for name in names}, concurrency=1)
    for _ in range(60):
        worker.add("one")
        worker.add("other")
    worker.start()
    eventually(lambda: len(finished) >= 60)
    assert 20 <= finished[:60].count("one") <= 40


def test_backlogs_share_concurrency_by_weight(make_child: MakeChild) -> None:
    finished: list[str] = []
    queues = {"free": QueueOptions(), "pro": QueueOptions(limits=Limits(weight=3))}
    worker = make_child(lambda ctx: finished.append(ctx.job.queue), queues=queues, concurrency=1)
    for queue in ["free"] * 12 + ["pro"] * 20:
        worker.add(queue)
    worker.start()
    eventually(lambda: len(finished) >= 20)
    assert finished[:20].count("free") == 5


def test_empty_queue_does_not_slow_down_backlog(make_child: MakeChild) -> None:
    queues = {name: QueueOptions(limit=4) for name in ("full", "empty")}
    worker = make_child(lambda: None, queues=queues, concurrency=4, busy_poll_s=600.0, idle_poll_s=600.0)
    ids = [worker.add("full") for _ in range(30)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))


def test_limited_queue_is_not_throttled_while_acks_are_pending(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a global concurrency of 4 would allow only 16 short jobs per second."""
    monkeypatch.setattr(planner, "THROTTLE_PAUSE_S", 600.0)
    worker = make_child(lambda: None, concurrency=4)
    worker.bench.storage.put_queue("default", {"global_limit": 4}, now=worker.bench.clock.now())
    ids = [worker.add() for _ in range(100)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))


def test_throttled_queue_resumes_when_a_job_finishes(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(planner, "THROTTLE_PAUSE_S", 600.0)
    worker = make_child(lambda: time.sleep(0.05), idle_poll_s=600.0)
    worker.bench.storage.put_queue("default", {"global_limit": 1}, now=worker.bench.clock.now())
    ids = [worker.add() for _ in range(5)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))


def test_more_empty_queues_than_slots_do_not_slow_down_backlog(
    make_child: MakeChild,
) -> None:
    """The idle backoff must not grow while the only slot rotates through empty queues."""
    empty = [f"empty {n}" for n in range(12)]
    queues = {name: QueueOptions(limit=4) for name in (*empty, "full")}
    worker = make_child(lambda: None, queues=queues, concurrency=1, idle_poll_s=600.0)
    ids = [worker.add("full") for _ in range(10)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    late = worker.add(empty[5])
    worker.channel.send({"t": "poke"})
    eventually(lambda: worker.state(late) == "succeeded")


def test_process_reports_status_during_long_poll_interval(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, health checks would consider an idle worker with a long IDLE_POLL to be stuck."""
    monkeypatch.setattr(producer, "ALIVE_INTERVAL_S", 0.02)
    worker = make_child(lambda: None, busy_poll_s=600.0, idle_poll_s=600.0)
    worker.start()
    eventually(lambda: sum(message["t"] == "status" for message in worker.messages) > 3)
    assert worker.process.producer.planner.rounds <= 2


@pytest.mark.merge
def test_global_concurrency_holds_after_outage_longer_than_lease(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A job with an expired lease does not count toward the limit, so its worker gets time to renew it."""
    now_s, is_down, claimable = 1000.0, True, []
    for module in (planner, producer):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now_s))
    worker = make_child(lambda: None, busy_poll_s=0.005, idle_poll_s=0.01)
    storage, clock, options = worker.bench.storage, worker.bench.clock, worker.bench.services.options
    storage.put_queue("default", {"global_limit": 1}, now=clock.now())
    running_id, waiting_id = worker.add(), worker.add()
    now = clock.now()
    expiring = ClaimRound(leased_by="other:1:1", lease_until=now + timedelta(milliseconds=1))
    [job] = claim_unlimited(storage, expiring, demands=[Demand(queue="default", take=1)], now=now).jobs
    assert job.id == running_id

    def check_available() -> None:
        if is_down:
            raise Unavailable("connection refused")

    def claim_if_available(*args: Any, **kwargs: Any) -> Any:
        check_available()
        result = ack_and_claim(*args, **kwargs)
        claimable.extend(result[1].claimable)
        return result

    ack_and_claim = storage.ack_and_claim
    monkeypatch.setattr(storage, "ack_and_claim", claim_if_available)
    monkeypatch.setattr(storage, "read_clock", check_available)
    worker.start()
    eventually(lambda: worker.process.producer.is_down)
    now_s += options.lease_ttl.total_seconds()
    worker.wait_for_claim_loop()
    is_down = False
    worker.wait_for_claim_loop()
    assert worker.state(waiting_id) == "ready"

    storage.renew_leases([Lease.from_job(job)], until=clock.now() + timedelta(minutes=1))
    now_s += options.renew_interval_s
    eventually(lambda: claimable)
    worker.wait_for_claim_loop()
    assert worker.state(waiting_id) == "ready"


def test_full_queue_resumes_when_a_job_finishes(make_child: MakeChild) -> None:
    """The queue must not wait for the next poll, even if the process has other free slots."""
    counter, job = make_counted_job()
    worker = make_child(job, queues={"default": QueueOptions(limit=1)}, busy_poll_s=600.0, idle_poll_s=600.0)
    ids = [worker.add() for _ in range(2)]
    worker.start()
    eventually(lambda: counter.running == 1)
    rounds = worker.process.producer.planner.rounds
    worker.channel.send({"t": "poke"})  # Trigger a claim round while the queue is full.
    eventually(lambda: worker.process.producer.planner.rounds > rounds)
    counter.go.set()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))


def test_locked_queue_does_not_block_other_queues(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = make_child(lambda: None, queues={name: QueueOptions(limit=4) for name in ("locked", "free")})
    storage = worker.bench.storage
    for name in ("locked", "free"):
        storage.put_queue(name, {"global_limit": 4}, now=worker.bench.clock.now())
    ack_and_claim, requested = storage.ack_and_claim, []

    def claim(*args: Any, limited_demand: Any, **options: Any) -> Any:
        requested.append(limited_demand and limited_demand.demand.queue)
        if requested[-1] == "locked":
            raise Contended("lock timeout")
        return ack_and_claim(*args, limited_demand=limited_demand, **options)

    monkeypatch.setattr(storage, "ack_and_claim", claim)
    worker.add("locked")
    ids = [worker.add("free") for _ in range(20)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    assert requested.count("locked") < requested.count("free")
