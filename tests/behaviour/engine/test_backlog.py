"""A worker process with a backlog claims in groups, and writes acks and logs with its claims."""

import itertools
import math
import random
import threading
import time
from queue import Queue
from unittest import mock

import pytest

from django_belay.contract.admission import Limits
from django_belay.engine.logs import log_writer
from django_belay.engine.options import QueueOptions
from django_belay.engine.run import current_run
from django_belay.engine.worker import acks, producer, threads
from django_belay.exceptions import StorageError, Unavailable
from django_belay.records.job_log import Tail
from tests.behaviour.supervised import DEADLINE_S, eventually

ONE_SLOT = {"default": QueueOptions(limit=1)}
LIMITED = {"default": QueueOptions(limit=1, limits=Limits(global_limit=5))}


@pytest.fixture
def long_deferral(monkeypatch):
    monkeypatch.setattr(acks, "DEFER_S", 10 * DEADLINE_S)


@pytest.fixture
def patient_threads(monkeypatch):
    """Keep other threads from joining the awake ones, whatever the machine's speed."""
    monkeypatch.setattr(producer, "MAX_STARTS_S", DEADLINE_S)
    monkeypatch.setattr(threads.Threads, "_lift_limit", lambda self, seconds: None)


@pytest.fixture
def busy_threads(monkeypatch):
    monkeypatch.setattr(threads.Threads, "is_saturated", lambda self: True)


def spy(target, name):
    return mock.patch.object(target, name, wraps=getattr(target, name))


def read_logs(store, ids):
    return [[line.message.text for line in Tail.decode(log).lines] for log in store.get_logs(ids)]


def drain(worker, count):
    ids = [worker.add(max_attempts=1) for _ in range(count)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    return ids


@pytest.mark.parametrize("queues", [ONE_SLOT, LIMITED], ids=["plain", "limited"])
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_acks_and_logs_are_written_with_the_next_claim(
    make_child, store, long_deferral, busy_threads, queues, is_async
):
    def job(ctx):
        ctx.log.info("hello")

    async def async_job(ctx):
        job(ctx)

    with (
        spy(store, "ack_and_claim") as claims,
        spy(store, "ack_group") as groups,
        spy(store, "put_logs") as logs,
    ):
        ids = drain(make_child(async_job if is_async else job, queues=queues), 3)
    assert [ack.lease.job_id for call in claims.call_args_list for ack in call.args[0]] == ids
    assert (groups.called, logs.called) == (False, False)
    assert read_logs(store, ids) == [[f"job {job_id}: hello"] for job_id in ids]


def test_idle_process_sends_acks_beside_its_claims_as_one_group(
    make_child, store, long_deferral, postgres_server
):
    with spy(store, "ack_and_claim") as claims, spy(store, "ack_group") as groups:
        ids = drain(make_child(lambda ctx: ctx.log.info("hello"), queues=ONE_SLOT), 5)
    assert not any(call.args[0] for call in claims.call_args_list)
    assert [[ack.lease.job_id for ack in call.args[0]] for call in groups.call_args_list] == [ids]
    assert read_logs(store, ids) == [[f"job {job_id}: hello"] for job_id in ids]


@pytest.mark.parametrize(("is_writing", "completions"), [(False, 1), (True, 4)])
def test_full_process_waits_for_more_slots_while_steps_are_written(make_child, is_writing, completions):
    release = threading.Event()
    worker = make_child(
        lambda: release.wait(DEADLINE_S), queues={"default": QueueOptions(limit=12)}, concurrency=12
    )
    for _ in range(13):
        worker.add()
    with (
        mock.patch.object(type(worker.process.producer._services.gate), "is_in_use", return_value=is_writing),
        spy(worker.process.slots, "wait") as wait,
    ):
        worker.start()
        eventually(lambda: wait.called)
        release.set()
    assert wait.call_args_list[0].kwargs == {"completions": completions}


def test_large_result_does_not_delay_a_claim(make_child, store, long_deferral, busy_threads):
    with spy(store, "ack_and_claim") as claims:
        drain(make_child(lambda: "x" * acks.MAX_DEFERRED_BYTES, queues=ONE_SLOT), 3)
    assert not any(call.args[0] for call in claims.call_args_list)


@pytest.mark.parametrize(
    "obstacle",
    [
        "BEGIN; LOCK belay_signals IN SHARE MODE",
        "ALTER TABLE belay_signals ADD CONSTRAINT no_logs CHECK (name <> '$log')",
    ],
    ids=["locked", "rejected"],
)
@pytest.mark.parametrize("queues", [ONE_SLOT, LIMITED], ids=["plain", "limited"])
@pytest.mark.merge
def test_log_that_cannot_be_stored_holds_up_no_ack_or_claim(
    make_child, store, connection, monkeypatch, busy_threads, obstacle, queues
):
    monkeypatch.setattr(log_writer, "MAX_WAIT_S", 0.2)
    connection.execute(obstacle)
    try:
        ids = drain(make_child(lambda ctx: ctx.log.info("hello"), queues=queues), 3)
    finally:
        if connection.info.transaction_status:
            connection.execute("ROLLBACK")
        connection.execute("ALTER TABLE belay_signals DROP CONSTRAINT IF EXISTS no_logs")
    assert read_logs(store, ids) == [[]] * 3


def test_ack_is_written_if_no_claim_follows(make_child):
    worker = make_child(lambda: worker.process.producer.set_paused(True), queues=ONE_SLOT)
    drain(worker, 1)
    eventually(lambda: not worker.process.leases.all())


def test_ack_that_a_receiver_waits_for_is_not_deferred(make_child, long_deferral):
    finished = mock.Mock()
    hooks = {"wants_outcome": lambda kind: True, "job_finished": finished}
    drain(make_child(lambda: 1, queues=ONE_SLOT, hooks=hooks), 2)
    eventually(lambda: finished.call_count == 2)


@pytest.mark.parametrize(
    ("error", "commits"), [(Unavailable, True), (Unavailable, False), (StorageError, False)]
)
@pytest.mark.parametrize("queues", [ONE_SLOT, LIMITED])
def test_failed_claim_loses_no_ack_or_attempt(
    make_child, store, monkeypatch, long_deferral, busy_threads, error, commits, queues
):
    ack_and_claim, failures, ran = store.ack_and_claim, [error("failed")], []

    def fail_once(*args, **kwargs):
        if not failures:
            return ack_and_claim(*args, **kwargs)
        if commits:
            ack_and_claim(*args, **kwargs)
        raise failures.pop()

    monkeypatch.setattr(store, "ack_and_claim", fail_once)
    ids = drain(make_child(lambda ctx: ran.append(ctx.id), queues=queues), 3)
    assert (sorted(ran), failures) == (ids, [])


@pytest.mark.parametrize("quiet_s", [0, math.inf], ids=["idle", "busy"])
def test_jobs_of_one_claim_do_not_wait_for_each_other(make_child, monkeypatch, quiet_s):
    monkeypatch.setattr(threads, "QUIET_S", quiet_s)
    barrier, passed = threading.Barrier(10, timeout=DEADLINE_S), []
    worker = make_child(lambda: passed.append(barrier.wait()), idle_poll_s=DEADLINE_S, busy_poll_s=DEADLINE_S)
    drain(worker, 20)
    assert len(passed) == 20


def test_next_claim_waits_until_few_jobs_are_unstarted(make_child, store, long_deferral, patient_threads):
    running = Queue()

    def wait():
        running.put(may_finish := threading.Event())
        may_finish.wait(DEADLINE_S)

    worker = make_child(wait, busy_poll_s=DEADLINE_S)
    for _ in range(20):
        worker.add()
    with (
        spy(store, "ack_and_claim") as claims,
        spy(worker.process.executor.threads, "wait_for_starts") as wait,
    ):
        worker.start()
        eventually(lambda: wait.called)
        started = [running.get(timeout=DEADLINE_S) for _ in range(threads.AWAKE_THREADS)]
        for _ in range(10 - threads.AWAKE_THREADS - threads.MAX_UNSTARTED):
            started.pop(0).set()
            started.append(running.get(timeout=DEADLINE_S))
        eventually(lambda: claims.call_count == 2)
    assert [call.kwargs["demands"][0].take for call in claims.call_args_list] == [
        10,
        10 - threads.AWAKE_THREADS - threads.MAX_UNSTARTED,
    ]
    assert (
        len(claims.call_args.args[0]) == 10 - threads.AWAKE_THREADS - threads.MAX_UNSTARTED
    )  # The finished jobs' acks.
    worker.process.producer.set_paused(True)
    for may_finish in started:
        may_finish.set()
    for _ in range(10 - threads.AWAKE_THREADS):
        running.get(timeout=DEADLINE_S).set()


def test_timeout_counts_from_the_start_of_a_job(make_child, patient_threads, monkeypatch):
    running, may_finish = Queue(), threading.Event()

    def wait():
        running.put(current_run.get())
        may_finish.wait(DEADLINE_S)

    worker = make_child(wait, {"timeout": 600})
    ids = [worker.add() for _ in range(threads.AWAKE_THREADS + 1)]
    with spy(worker.process.watchdog, "add") as timeouts:
        worker.start()
        for _ in range(threads.AWAKE_THREADS):
            running.get(timeout=DEADLINE_S)
        assert timeouts.call_count == threads.AWAKE_THREADS
        released_at = time.monotonic()
        may_finish.set()
        last = running.get(timeout=DEADLINE_S)
    assert (last.job.id, timeouts.call_args) == (ids[-1], mock.call(last, 600))
    assert last.started_at >= released_at


def test_empty_queues_do_not_shrink_the_claims_of_a_busy_one(make_child, store):
    queues = {name: QueueOptions(limit=8) for name in ("default", *"abcdefghijk")}
    worker = make_child(lambda: None, queues=queues, concurrency=8)
    with spy(store, "ack_and_claim") as claims:
        drain(worker, 40)
    demands = [demand for call in claims.call_args_list for demand in call.kwargs["demands"]]
    assert max(demand.take for demand in demands if demand.queue == "default") > 2


def test_claims_keep_the_limit_and_survive_lost_responses(make_child, store, monkeypatch):
    ack_and_claim, rng, active, peaks, ran = store.ack_and_claim, random.Random(1), set(), [], []

    calls = itertools.count(1)

    def unreliable(*args, **kwargs):
        result = ack_and_claim(*args, **kwargs)
        time.sleep(rng.random() / 200)
        if next(calls) % 15 == 0:
            raise Unavailable("The response was lost.")
        return result

    def work(ctx):
        active.add(ctx.id)
        peaks.append(len(active))
        time.sleep(rng.random() / 100)
        active.remove(ctx.id)
        ran.append(ctx.id)

    monkeypatch.setattr(store, "ack_and_claim", unreliable)
    ids = drain(make_child(work, queues={"default": QueueOptions(limit=4)}), 80)
    assert sorted(ran) == ids
    assert max(peaks) <= 4
    assert next(calls) > 15


def test_job_that_running_jobs_wait_for_is_started(make_child):
    numbers, barrier = itertools.count(), threading.Barrier(2, timeout=DEADLINE_S)
    drain(
        make_child(lambda: next(numbers) == 1 or barrier.wait(), queues={"default": QueueOptions(limit=2)}), 3
    )


@pytest.mark.parametrize(("running", "requested"), [(2, {"default": 4}), (3, {})])
def test_queue_above_a_lowered_limit_claims_nothing_ahead(make_child, running, requested):
    process = make_child(lambda: None, queues={"default": QueueOptions(limit=2)}).process
    process.slots.take("default", running)
    process.executor.successors.room = {"default": 4}
    assert process.producer.planner.plan_round(0).requested == requested
