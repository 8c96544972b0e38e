"""A child's queues at run time: rows over settings, adaptive limits, fairness under skew."""

from __future__ import annotations

import threading
import time
from datetime import timedelta
from typing import Any

import pytest

from django_belay.contract.job import Lease
from django_belay.engine.options import QueueOptions
from django_belay.engine.worker import producer
from django_belay.exceptions import Contended, Unavailable
from django_belay.storage.base import Claimed, ClaimRound, Demand
from tests.behaviour.supervised import DEADLINE_S, MakeChild, eventually


class Counting:
    """A job that counts how many of it run at once, and waits to be let go."""

    def __init__(self) -> None:
        self.go = threading.Event()
        self.running = 0
        self.most = 0
        self._lock = threading.Lock()

    def __call__(self) -> None:
        with self._lock:
            self.running += 1
            self.most = max(self.most, self.running)
        assert self.go.wait(DEADLINE_S)
        with self._lock:
            self.running -= 1


def counting() -> tuple[Counting, Any]:
    state = Counting()

    def job() -> None:
        state()

    return state, job


def test_a_row_that_is_there_at_the_start_holds_from_the_first_claim_on(make_child: MakeChild) -> None:
    state, job = counting()
    child = make_child(job)
    child.bench.storage.put_queue("default", {"global_limit": 1}, now=child.bench.clock.now())
    ids = [child.add() for _ in range(5)]
    child.start()
    eventually(lambda: state.running == 1)
    state.go.set()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))
    assert state.most == 1


def test_a_limit_is_raised_while_jobs_run(make_child: MakeChild) -> None:
    state, job = counting()
    child = make_child(job, queues={"default": QueueOptions(limit=1)})
    ids = [child.add() for _ in range(5)]
    child.start()
    eventually(lambda: state.running == 1)
    child.put_queue("default", limit=3)
    eventually(lambda: state.running == 3)
    state.go.set()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))
    assert state.most == 3


def test_a_queue_that_a_row_brings_is_served_until_the_row_is_gone(make_child: MakeChild) -> None:
    child = make_child(lambda: None)
    child.start()
    child.put_queue("new", limit=2)
    job_id = child.add("new")
    eventually(lambda: child.state(job_id) == "succeeded")
    child.bench.storage.delete_queue("new")
    child.sync()
    eventually(lambda: "new" not in child.bench.services.queues.served)
    late, marker = child.add("new"), child.add()
    eventually(lambda: child.state(marker) == "succeeded")
    assert child.state(late) == "ready"


def test_a_broken_row_changes_nothing(make_child: MakeChild) -> None:
    """Rule 4."""
    child = make_child(lambda: None)
    child.start()
    child.put_queue("default", limit="lots", rate={"allowed": -1})
    job_id = child.add()
    eventually(lambda: child.state(job_id) == "succeeded")


def test_an_adaptive_limit_grows_with_the_work_and_shrinks_without(make_child: MakeChild) -> None:
    """§3, limit: {min, max}."""
    state, job = counting()
    child = make_child(job, queues={"default": QueueOptions(limit=8, min_limit=1)})
    ids = [child.add() for _ in range(20)]
    child.start()
    eventually(lambda: state.running == 8)
    state.go.set()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))
    producer = child.child.producer
    eventually(lambda: producer._adaptive.get_limits(child.bench.services.queues.served) == {"default": 1})


def test_a_process_that_is_held_claims_nothing(make_child: MakeChild) -> None:
    child = make_child(lambda: None)
    child.start()
    child.channel.send({"t": "hold", "on": True})
    eventually(lambda: child.child.producer._is_held)
    child.child.producer.run_once()  # whatever round was under way is over
    job_id = child.add()
    child.channel.send({"t": "poke"})
    child.child.producer.run_once()
    assert child.state(job_id) == "ready"
    child.channel.send({"t": "hold", "on": False})
    eventually(lambda: child.state(job_id) == "succeeded")


def test_a_backlog_thirty_times_as_long_starves_no_other_queue(make_child: MakeChild) -> None:
    """Field lesson 56."""
    ended: list[str] = []

    def job(ctx: Any) -> None:
        ended.append(ctx.job.queue)

    queues = {name: QueueOptions(limit=4) for name in ("long", "short", "rated")}
    child = make_child(job, queues=queues, concurrency=4)
    child.bench.storage.put_queue("rated", {"global_limit": 4}, now=child.bench.clock.now())
    ids = [child.add("long") for _ in range(300)]
    ids += [child.add(queue) for queue in ("short", "rated") for _ in range(10)]
    child.start()
    eventually(lambda: len(ended) == len(ids))
    for queue in ("short", "rated"):
        last = len(ended) - ended[::-1].index(queue)
        assert ended[:last].count("long") < 150, f"{queue} had to wait for most of the long queue"


def test_two_backlogs_share_one_slot_whatever_stands_between_them(make_child: MakeChild) -> None:
    """The queue behind five empty ones had six turns of seven."""
    ended: list[str] = []

    def job(ctx: Any) -> None:
        ended.append(ctx.job.queue)

    names = ("one", *(f"empty {n}" for n in range(5)), "other")
    child = make_child(job, queues={name: QueueOptions(limit=4) for name in names}, concurrency=1)
    for _ in range(60):
        child.add("one")
        child.add("other")
    child.start()
    eventually(lambda: len(ended) >= 60)
    assert 20 <= ended[:60].count("one") <= 40


def test_a_backlog_beside_an_empty_queue_is_worked_off_without_pauses(make_child: MakeChild) -> None:
    """Else two queues, one of them empty, get no more jobs a second than there are slots in a BUSY_POLL."""
    queues = {name: QueueOptions(limit=4) for name in ("full", "empty")}
    child = make_child(lambda: None, queues=queues, concurrency=4, busy_poll_s=600.0, idle_poll_s=600.0)
    ids = [child.add("full") for _ in range(30)]
    child.start()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))


def test_a_limited_queue_does_not_wait_for_ends_that_its_own_process_writes(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else short jobs under a limit of four run at sixteen a second."""
    monkeypatch.setattr(producer, "THROTTLE_PAUSE_S", 600.0)
    child = make_child(lambda: None, concurrency=4)
    child.bench.storage.put_queue("default", {"global_limit": 4}, now=child.bench.clock.now())
    ids = [child.add() for _ in range(100)]
    child.start()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))


def test_a_queue_at_its_global_limit_goes_on_as_soon_as_one_of_its_jobs_ends(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One after the other, jobs of 0.1 s ran every 0.4 s: each was followed by the rest of a pause."""
    monkeypatch.setattr(producer, "THROTTLE_PAUSE_S", 600.0)
    child = make_child(lambda: time.sleep(0.05), idle_poll_s=600.0)
    child.bench.storage.put_queue("default", {"global_limit": 1}, now=child.bench.clock.now())
    ids = [child.add() for _ in range(5)]
    child.start()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))


def test_a_backlog_beside_more_empty_queues_than_there_are_slots_is_worked_off_without_pauses(
    make_child: MakeChild,
) -> None:
    """One slot asks each queue in its turn, and waited longer and longer between those that were empty."""
    empty = [f"empty {n}" for n in range(12)]
    queues = {name: QueueOptions(limit=4) for name in (*empty, "full")}
    child = make_child(lambda: None, queues=queues, concurrency=1, idle_poll_s=600.0)
    ids = [child.add("full") for _ in range(10)]
    child.start()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))
    late = child.add(empty[5])
    child.channel.send({"t": "poke"})
    eventually(lambda: child.state(late) == "succeeded")


def test_a_process_that_asks_seldom_is_heard_of(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With an IDLE_POLL over half a minute idle workers counted as stuck, and a probe ended them."""
    monkeypatch.setattr(producer, "ALIVE_INTERVAL_S", 0.02, raising=False)
    child = make_child(lambda: None, busy_poll_s=600.0, idle_poll_s=600.0)
    child.start()
    eventually(lambda: sum(message["t"] == "status" for message in child.messages) > 3)
    assert child.child.producer._rounds <= 2


def test_a_limit_holds_after_an_outage_that_was_longer_than_leases(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What runs counts again once its lease is renewed; until then nothing of the queue is claimed."""
    child = make_child(lambda: None, lease_ttl=timedelta(seconds=3), busy_poll_s=0.005, idle_poll_s=0.01)
    storage, clock = child.bench.storage, child.bench.clock
    storage.put_queue("default", {"global_limit": 1}, now=clock.now())
    elsewhere, here = child.add(), child.add()
    [job] = storage.claim(
        ClaimRound(leased_by="other:1:1", lease_until=clock.now() + timedelta(seconds=1)),
        demands=[Demand(queue="default", take=1)],
        now=clock.now(),
    ).jobs
    assert job.id == elsewhere
    claim, back_at, is_back, asked = storage.claim, time.monotonic() + 2.0, threading.Event(), []

    def answer() -> None:
        if time.monotonic() < back_at:
            raise Unavailable("the storage is away")
        is_back.set()

    def claim_when_back(*args: Any, **options: Any) -> Any:
        answer()
        asked.append(claim(*args, **options).claimable)
        return Claimed(claimable=asked[-1])

    monkeypatch.setattr(storage, "claim", claim_when_back)
    monkeypatch.setattr(storage, "read_clock", answer)
    child.start()
    assert is_back.wait(DEADLINE_S)
    time.sleep(0.1)  # whoever runs the other job is not the first to notice
    storage.renew_leases([Lease.from_job(job)], until=clock.now() + timedelta(minutes=1))
    eventually(lambda: sum(map(bool, asked)) > 2)
    assert child.state(here) == "ready"


def test_a_queue_at_its_limit_goes_on_as_soon_as_one_of_its_jobs_ends(make_child: MakeChild) -> None:
    """Whatever is free otherwise: it waited for the next poll, up to IDLE_POLL after each job."""
    state, job = counting()
    child = make_child(job, queues={"default": QueueOptions(limit=1)}, busy_poll_s=600.0, idle_poll_s=600.0)
    ids = [child.add() for _ in range(2)]
    child.start()
    eventually(lambda: state.running == 1)
    rounds = child.child.producer._rounds
    child.channel.send({"t": "poke"})  # it looks, and finds no room
    eventually(lambda: child.child.producer._rounds > rounds)
    state.go.set()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))


def test_a_queue_whose_lock_somebody_keeps_holds_up_no_other(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    child = make_child(lambda: None, queues={name: QueueOptions(limit=4) for name in ("kept", "free")})
    storage = child.bench.storage
    for name in ("kept", "free"):
        storage.put_queue(name, {"global_limit": 4}, now=child.bench.clock.now())
    claim_limited, asked = storage.claim_limited, []

    def claim(round_: ClaimRound, *, demand: Demand, **options: Any) -> Any:
        asked.append(demand.queue)
        if demand.queue == "kept":
            raise Contended("somebody holds the lock")
        return claim_limited(round_, demand=demand, **options)

    monkeypatch.setattr(storage, "claim_limited", claim)
    child.add("kept")
    ids = [child.add("free") for _ in range(20)]
    child.start()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))
    assert asked.count("kept") < asked.count("free")
