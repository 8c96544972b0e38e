"""A sweep works off any backlog in groups, and takes turns with its other tasks."""

from collections import Counter
from dataclasses import replace
from datetime import timedelta

import pytest

from django_belay.contract.names import job_scope
from django_belay.engine import deadlines
from django_belay.engine.supervisor import cleanups, overdue, reclaimer, sweeper
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.records.cleanup import NEEDED
from django_belay.records.deadlines import has_missed_deadline, with_deadline
from django_belay.records.reserved import OVERDUE_SCOPE, REPLACED_SCOPE
from django_belay.storage.base import JobFilter, NewStep
from django_belay.storage.base.reads import iter_jobs, read_jobs
from django_belay.storage.postgres import sweeps
from tests.behaviour.engine.sweeper_helpers import StorageProxy
from tests.behaviour.operations import ack_job, add, add_running, make_awaiting
from tests.behaviour.workbench import Workbench

pytestmark = pytest.mark.usefixtures("one_owner")

MINUTE = timedelta(minutes=1)


class CountingProxy(StorageProxy):
    def __init__(self, storage, clock):
        super().__init__(storage, clock)
        self.calls = Counter()

    def __getattr__(self, name):
        self.calls[name] += 1
        return super().__getattr__(name)


@pytest.fixture
def announced():
    return []


@pytest.fixture
def bench(store, clock, announced):
    bench = Workbench(CountingProxy(store, clock), clock)
    bench.hook(jobs_cancelled=announced.extend, wants_outcome=lambda kind: True)
    bench.define(lambda: None, on_failure="after")
    bench.define(lambda job_id: None, kind="after")
    return bench


def make_meta(bench):
    return with_deadline({}, MINUTE, bench.clock.now())


def add_queued(bench, count, **fields):
    return add(bench.storage, bench.clock, count, meta=make_meta(bench), **fields)


def add_waiting(bench, count, *, has_cleanup=False, newer_than=None):
    now = bench.clock.now()
    jobs = add_running(bench.storage, bench.clock, count, meta=make_meta(bench), queue=f"q{count}")
    for job in jobs:
        if has_cleanup:
            bench.storage.put_step(job.id, NewStep(name=NEEDED, value=b"true"), now=now)
        wait = make_awaiting(job, newer_than=newer_than)
        deadlines.note_wait(bench.storage, job, [wait], [], now)
        ack_job(bench.storage, bench.clock, job, wait)
    return [job.id for job in jobs]


def add_with_cleanup(bench, count):
    return add_waiting(bench, count, has_cleanup=True)


def add_children(bench, count):
    [parent] = add_queued(bench, 1)
    return [parent, *add_queued(bench, count, parent_id=parent)]


def list_missed(bench, ids):
    return [job.id for job in read_jobs(bench.storage, ids) if has_missed_deadline(job.state, job.errors)]


def list_handled(bench):
    return sorted(job.input["job_id"] for job in iter_jobs(bench.storage, JobFilter(kind="after")))


def count_calls(bench, function):
    bench.storage.calls.clear()
    function()
    return dict(bench.storage.calls)


def sweep(bench):
    bench.clock.advance(MINUTE)
    Sweeper(bench.services).reconcile()


@pytest.mark.release
def test_one_sweep_enforces_every_deadline(bench):
    ids = add_queued(bench, 2_100)
    sweep(bench)
    assert list_missed(bench, ids) == list_handled(bench) == ids


@pytest.mark.parametrize("add_jobs", [add_queued, add_waiting, add_with_cleanup, add_children])
def test_more_overdue_jobs_take_no_more_calls(bench, announced, add_jobs):
    ids, calls = [], []
    for count in (2, 5):
        ids += add_jobs(bench, count)
        calls.append(count_calls(bench, lambda: sweep(bench)))
    assert calls[0] == calls[1]
    assert list_missed(bench, ids) == list_handled(bench) == announced == ids
    assert bench.storage.list_signals(OVERDUE_SCOPE) == []
    assert bench.storage.find_needing_cleanup(since=bench.clock.now() - 2 * MINUTE, limit=1) == []


def test_only_the_jobs_of_a_group_whose_signals_came_in_time_are_spared(bench):
    def send(job_id):
        bench.storage.write_signal(job_scope(job_id), "go", None, now=bench.clock.now())

    late, in_time, unsent = add_waiting(bench, 3)
    [too_old] = add_waiting(bench, 1, newer_than=bench.clock.now())
    send(in_time)
    send(too_old)
    bench.clock.advance(2 * MINUTE)
    send(late)
    overdue.OverdueScanner(bench.services).scan(bench.clock.now())
    assert list_missed(bench, [late, in_time, unsent, too_old]) == [late, unsent, too_old]


def test_child_that_is_spawned_during_the_sweep_is_cancelled(bench, store, announced):
    ids = add_queued(bench, 2)

    def find_and_spawn(job_ids):
        leaves = store.find_leaves(job_ids)
        if len(ids) == 2:
            ids.append(bench.add(parent_id=ids[0]))
        return leaves

    bench.storage.find_leaves = find_and_spawn
    sweep(bench)
    assert list_missed(bench, ids) == announced == ids
    assert list_handled(bench) == ids[:2]


@pytest.fixture
def short_turns(monkeypatch):
    """End each turn after one group of two jobs."""
    monkeypatch.setattr(sweeper, "TURN_S", 0)
    monkeypatch.setattr(overdue, "BATCH", 2)
    monkeypatch.setattr(cleanups, "BATCH", 2)


@pytest.mark.usefixtures("short_turns")
def test_backlog_takes_turns_with_the_other_tasks(bench):
    ids, instance = add_with_cleanup(bench, 5), Sweeper(bench.services)
    bench.clock.advance(MINUTE)
    instance.maintain()
    counts = []
    while instance.catch_up():
        counts.append(len(list_missed(bench, ids)))
        bench.clock.advance(1)
    assert counts == [0, 0, 2, 4, 5]
    assert bench.storage.calls["resettle_lines"] == 2 + len(counts)
    assert len(bench.storage.list_jobs(JobFilter(kind="$cleanup:k"), limit=9)) == 5
    # Periodic sweeps find the recent changes by this time.
    assert len({job.finished_at for job in read_jobs(bench.storage, ids)}) == 3


@pytest.mark.usefixtures("short_turns")
def test_backlog_of_cleanups_continues_between_sweeps(bench, monkeypatch):
    monkeypatch.setattr(sweeps, "PAGE_SIZE", 1)  # PostgreSQL would also find them in this page.
    add_with_cleanup(bench, 5)
    bench.clock.advance(MINUTE)
    overdue.OverdueScanner(bench.services).scan(bench.clock.now())
    instance = Sweeper(bench.services)
    instance.maintain()
    assert instance.catch_up()
    assert not all(instance.catch_up() for _ in range(2))
    assert len(bench.storage.list_jobs(JobFilter(kind="$cleanup:k"), limit=9)) == 5


@pytest.mark.usefixtures("short_turns")
@pytest.mark.parametrize("turns", [1, 3])
@pytest.mark.parametrize("is_restarted", [True, False])
def test_complete_sweep_finishes_one_that_has_stopped(bench, announced, turns, is_restarted):
    ids, instance = add_children(bench, 3), Sweeper(bench.services)
    bench.clock.advance(MINUTE)
    for _ in range(turns):
        instance.reconcile(complete=False)
    ids += add(bench.storage, bench.clock, meta=with_deadline({}, bench.clock.now(), bench.clock.now()))
    (Sweeper(bench.services) if is_restarted else instance).reconcile()
    assert list_missed(bench, ids) == list_handled(bench) == announced == ids


def test_replaced_jobs_are_announced_together(bench, announced):
    calls = []
    for ids in ([1, 2], [8, 9, 10, 11]):
        for job_id in ids:
            bench.storage.write_signal(REPLACED_SCOPE, str(job_id), None, now=bench.clock.now())
        calls.append(count_calls(bench, lambda: sweep(bench)))
    assert (calls[0], announced) == (calls[1], [1, 2, 8, 9, 10, 11])


def test_reclaimed_jobs_are_read_together(bench, monkeypatch):
    monkeypatch.setattr(
        reclaimer, "rescue_expired_lease", lambda *_, now: None
    )  # The journal asks about each.
    finished, calls = [], []
    hooks = replace(bench.services.hooks, job_finished=lambda job, *_: finished.append(job.id))
    for count in (2, 5):
        add_running(bench.storage, bench.clock, count, max_attempts=2, queue=f"q{count}")
        bench.clock.advance(timedelta(hours=1))
        calls.append(count_calls(bench, Sweeper(replace(bench.services, hooks=hooks)).reconcile))
    assert (calls[0], len(finished)) == (calls[1], 7)


def test_one_sweep_reclaims_every_expired_lease(bench, monkeypatch):
    monkeypatch.setattr(reclaimer, "BATCH", 1)
    add_running(bench.storage, bench.clock, 21, max_attempts=2)
    bench.clock.advance(timedelta(hours=1))
    assert Sweeper(bench.services).reclaimer.run_once() == 21
