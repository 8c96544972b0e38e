"""Recording that a task starts."""

from dataclasses import replace
from unittest import mock

import pytest

from django_belay.contract.job import Lease
from django_belay.exceptions import Contended
from django_belay.storage.postgres import coalescing
from django_belay.storage.postgres.store import PostgresStore
from tests.behaviour.concurrency import map_concurrently
from tests.behaviour.operations import ack_job, add_running
from tests.integration.workers import eventually


def mark(store, clock, job, payload=0, scope="task"):
    return store.mark_start(Lease.from_job(job), payload, scope=scope, name="stop", now=clock.now())


def check_marks(store, clock):
    [job] = add_running(store, clock)
    store.put_signal("revoked", "stop", {}, now=clock.now())
    store.put_signal("task", "other", {}, now=clock.now())
    assert mark(store, clock, job, 1) == "marked"
    assert mark(store, clock, job, scope="revoked") == "signalled"
    assert mark(store, clock, replace(job, leased_by="another"), scope="revoked") == "lease_lost"
    assert mark(store, clock, job, {"n": 2}) == "marked"
    ack_job(store, clock, job)
    assert mark(store, clock, job) == "lease_lost"
    assert [(event.seq, event.payload) for event in store.list_events(job.id)] == [(1, 1), (2, {"n": 2})]


def test_mark_needs_the_lease_and_no_signal(store, clock):
    check_marks(store, clock)


def test_job_that_is_being_reclaimed_is_not_marked(store, clock, connection):
    [job] = add_running(store, clock)
    with connection.transaction():
        connection.execute("UPDATE belay_jobs SET state = 'ready', leased_by = NULL, lease_until = NULL")
        with pytest.raises(Contended):
            mark(store, clock, job)
    assert mark(store, clock, job) == "lease_lost"
    assert store.list_events(job.id) == []


def test_concurrent_marks_share_a_statement(store, clock, connection, monkeypatch):
    monkeypatch.setattr(coalescing, "SLOW_S", 60)
    jobs = add_running(store, clock, 8)
    store.put_signal(str(jobs[5].id), "stop", {}, now=clock.now())
    jobs[6] = replace(jobs[6], leased_by="another")
    batching, run, all_waiting = PostgresStore(store.session, coalesce=True), store.session.run, []

    def run_once_all_wait(*args):
        writer = batching._start_writer
        eventually(lambda: all_waiting or len(set(writer._waiting).union(*writer._batches)) == len(jobs))
        all_waiting.append(True)
        return run(*args)

    with mock.patch.object(store.session, "run", run_once_all_wait):
        results = map_concurrently(lambda job: mark(batching, clock, job, scope=str(job.id)), jobs)
    assert results == ["marked"] * 5 + ["signalled", "lease_lost", "marked"]
    assert len(all_waiting) <= 3
