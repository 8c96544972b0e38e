"""A sweep blocks every other request, so its work must not grow with the number of waiting or failed jobs."""

import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import count
from unittest import mock

import pytest

from django_belay.contract.job import NewJob
from django_belay.contract.names import CHILDREN_SIGNAL, job_scope
from django_belay.contract.outcome import Awaiting, Failed
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.records.compensations import DECLARED
from django_belay.records.debounce import current_key, make_call
from django_belay.records.messages import Inbox
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import NewStep
from django_belay.storage.journal.state.projection import Table
from django_belay.storage.journal.store import sweep_index
from django_belay.storage.journal.store.store import JournalStore
from tests.behaviour.operations import ack_job, add, add_running, add_serial, get_states, make_awaiting

KEY = {"unique_key": "chat", "unique_mode": "incomplete"}
FAILED = Failed(error={"error": "declined"})
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@pytest.fixture(autouse=True)
def small_batch(monkeypatch):
    monkeypatch.setattr(sweep_index, "WAITS_PER_SWEEP", 5)
    monkeypatch.setattr(sweep_index, "KEPT_JOBS_PER_SCAN", 5)
    monkeypatch.setattr(sweep_index, "KEPT_SIGNALS_PER_SCAN", 5)


def park(store, clock, count):
    jobs = add_running(store, clock, count)
    for job in jobs:
        ack_job(
            store, clock, job, Awaiting(scope=job_scope(job.id), name="go", read_scopes=(job_scope(job.id),))
        )
    return jobs


def test_sweep_reads_no_more_rows_in_a_larger_store(journal_store, clock):
    store = journal_store

    def sweep():
        CleanupScanner(store).scan(clock.now())  # Each new worker asks for all failed jobs.
        store.resettle_signals(now=clock.now())
        store.resettle_messages(now=clock.now())

    def count_reads(jobs):
        for job in park(store, clock, jobs):
            store.put_message(Inbox.of(job), f"{job.id:032x}", "unread", now=clock.now())
        for job in add_running(store, clock, jobs):
            ack_job(store, clock, job, FAILED)
        sweep()
        with mock.patch.object(Table, "get", autospec=True, side_effect=Table.get) as get:
            sweep()
        return get.call_count

    assert count_reads(20) == count_reads(80) > 0


def add_waiting_jobs(store, clock, key):
    """Add a job for each way to wait, and a finished job and a signal that they keep from being pruned."""
    clock.advance(1)
    racing, parent = add_running(store, clock, 2)
    ack_job(store, clock, racing, replace(make_awaiting(racing), others=(make_awaiting(racing, "stop"),)))
    [finished] = add_running(store, clock, parent_id=parent.id)
    ack_job(store, clock, finished)
    add(store, clock, parent_id=parent.id, ready_at=clock.now() + timedelta(days=30))
    store.clear_signal(job_scope(parent.id), CHILDREN_SIGNAL)
    ack_job(store, clock, parent, make_awaiting(parent, CHILDREN_SIGNAL))
    later = {"ready_at": clock.now() + timedelta(days=30)}
    add_serial(store, clock, key, 2, **later)
    add(store, clock, workflow_id=key, wf_name="a", **later)
    add(store, clock, workflow_id=key, wf_name="b", wf_deps=("a",), state="held")


def count_lines(function):
    """Return the number of lines of Python that a call runs."""
    lines, previous = count(), sys.gettrace()

    def trace(frame, event, arg):
        next(lines)
        return trace

    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return next(lines)


def test_idle_work_does_not_grow_with_waiting_jobs(journal_store, clock, monkeypatch):
    store = journal_store
    monkeypatch.setattr("django_belay.storage.journal.store.finished.PAGE", 5)
    names = ("resettle_parents", "resettle_signals", "resettle_workflows", "resettle_lines", "queue_stats")
    tasks = {name: lambda name=name: getattr(store, name)(now=clock.now()) for name in names}
    tasks["list_queue_kinds"] = store.list_queue_kinds
    tasks["prune_signals"] = lambda: store.prune_signals(older_than=clock.now())
    tasks["prune_jobs"] = lambda: store.prune_jobs(
        RetentionPolicy({"succeeded": timedelta(0)}), now=clock.now()
    )

    def measure(keys):
        for key in keys:
            add_waiting_jobs(store, clock, str(key))
        for task in tasks.values():
            task()
        return {name: max(count_lines(task) for _ in range(3)) for name, task in tasks.items()}

    few, many = measure(range(15)), measure(range(15, 60))
    assert [name for name in tasks if many[name] > 1.3 * few[name]] == []


def test_sweep_releases_the_next_job_once_the_current_one_has_lost_its_key(journal_store, clock):
    store, call = journal_store, make_call(NewJob(kind="k"), "key", delay=0, max_delay=None)
    [current] = add_running(store, clock, unique_key=current_key(call.unique_key), unique_mode="incomplete")
    [waiting] = store.insert_jobs([call], now=clock.now())
    assert store.resettle_lines(now=clock.now()) == 0
    store._write("transfer", clock.now(), lambda txn: txn.edit(txn.get(current.id)).update(unique_key=None))
    assert store.resettle_lines(now=clock.now()) == 1
    assert get_states(store, [waiting.job_id]) == ["ready"]


def test_successive_sweeps_find_every_missed_wake_up(journal_store, clock):
    store, jobs = journal_store, park(journal_store, clock, 12)
    missed = [jobs[number].id for number in (0, 7, 11)]
    for job_id in missed:
        store.write_signal(job_scope(job_id), "go", 1, now=clock.now())
    assert [store.resettle_signals(now=clock.now()) for _ in range(3)] == [1, 1, 1]
    assert get_states(store, missed) == ["ready"] * 3


def test_step_of_a_job_that_has_already_failed_can_call_for_a_cleanup(journal_store, clock):
    store = journal_store
    [job] = add_running(store, clock)
    ack_job(store, clock, job, FAILED)
    assert store.find_needing_cleanup(since=EPOCH, limit=5) == []
    store.put_step(job.id, NewStep(name=DECLARED, value=b"true"), now=clock.now())
    assert [found.id for found in store.find_needing_cleanup(since=EPOCH, limit=5)] == [job.id]


def test_next_owner_finds_the_work_that_was_left(journal_store, clock):
    store = journal_store
    [saga], [chat] = add_running(store, clock), add_running(store, clock, **KEY)
    store.put_step(saga.id, NewStep(name=DECLARED, value=b"true"), now=clock.now())
    ack_job(store, clock, saga, FAILED)
    store.put_message(Inbox("chat"), "a" * 32, 1, start=NewJob(kind="k", **KEY), now=clock.now())
    ack_job(store, clock, chat)
    reopened = JournalStore(store.journal, now=clock.now())
    assert [found.id for found in reopened.find_needing_cleanup(since=EPOCH, limit=5)] == [saga.id]
    assert reopened.resettle_messages(now=clock.now()) == 1
