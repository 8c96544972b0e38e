"""A worker process with a backlog writes acks together with its claims."""

import threading
from unittest import mock

import pytest

from django_belay.engine.options import QueueOptions
from django_belay.engine.worker import acks
from django_belay.exceptions import StorageError, Unavailable
from tests.behaviour.supervised import DEADLINE_S, eventually

ONE_SLOT = {"default": QueueOptions(limit=1)}


@pytest.fixture
def long_deferral(monkeypatch):
    monkeypatch.setattr(acks, "DEFER_S", 10 * DEADLINE_S)


def drain(worker, count):
    ids = [worker.add(max_attempts=1) for _ in range(count)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    return ids


def test_acks_are_written_with_the_next_claim(make_child, store, long_deferral):
    with mock.patch.object(store, "ack_and_claim", wraps=store.ack_and_claim) as ack_and_claim:
        ids = drain(make_child(lambda: 1, queues=ONE_SLOT), 3)
    assert [ack.lease.job_id for call in ack_and_claim.call_args_list for ack in call.args[0]] == ids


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
def test_failed_claim_loses_no_ack_or_attempt(make_child, store, monkeypatch, long_deferral, error, commits):
    ack_and_claim, failures, ran = store.ack_and_claim, [error("failed")], []

    def fail_once(*args, **kwargs):
        if not failures:
            return ack_and_claim(*args, **kwargs)
        if commits:
            ack_and_claim(*args, **kwargs)
        raise failures.pop()

    monkeypatch.setattr(store, "ack_and_claim", fail_once)
    ids = drain(make_child(lambda ctx: ran.append(ctx.id), queues=ONE_SLOT), 3)
    assert (sorted(ran), failures) == (ids, [])


def test_jobs_of_one_claim_do_not_wait_for_each_other(make_child):
    barrier, passed = threading.Barrier(10, timeout=DEADLINE_S), []
    worker = make_child(lambda: passed.append(barrier.wait()), idle_poll_s=DEADLINE_S, busy_poll_s=DEADLINE_S)
    drain(worker, 20)
    assert len(passed) == 20
