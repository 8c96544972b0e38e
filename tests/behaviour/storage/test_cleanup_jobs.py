"""Finding the cancelled jobs that need a cleanup job, and keeping them for it."""

from datetime import timedelta

import pytest

from django_belay.contract.actions import Retry
from django_belay.engine.supervisor import cleanups
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.records.cleanup import Cancellation
from django_belay.storage.base import JobFilter
from tests.behaviour.storage.cleanup_jobs_helpers import add_parked, cancel


def list_keys(store):
    return sorted(job.unique_key for job in store.list_jobs(JobFilter(), limit=100) if job.unique_key)


def test_only_cancelled_jobs_with_cleanup_get_a_cleanup_job(store, clock):
    plain = add_parked(store, clock, has_cleanup=False)
    add_parked(store, clock)
    saga = add_parked(store, clock, input={"order": 7}, priority=2, budget_usd_micros=2)
    cancel(store, clock, plain, saga)
    assert [CleanupScanner(store).scan(clock.now()) for _ in range(2)] == [1, 0]
    assert list_keys(store) == [f"$cleanup:{saga}:1"]
    job = store.find_by_unique_key(f"$cleanup:{saga}:1")
    assert job.kind == "$cleanup:" + store.get_job(saga).kind
    assert (job.queue, job.input, job.priority, job.budget_usd_micros) == ("parked", {"order": 7}, 2, -1)


def test_sweeper_that_dies_after_the_insert_causes_no_duplicate(store, clock):
    class Dying:
        def __getattr__(self, name):
            return getattr(store, name)

        def put_step(self, *args, **kwargs):
            raise SystemExit

    cancel(store, clock, saga := add_parked(store, clock))
    with pytest.raises(SystemExit):
        CleanupScanner(Dying()).scan(clock.now())
    assert [CleanupScanner(store).scan(clock.now()) for _ in range(2)] == [1, 0]
    assert list_keys(store) == [f"$cleanup:{saga}:1"]


def test_each_cancellation_has_its_own_number(store, clock):
    saga, scanner = add_parked(store, clock), CleanupScanner(store)
    for number in range(1, 54):  # A job keeps only 50 errors.
        cancel(store, clock, saga)
        if number in (1, 2, 50, 51, 53):
            assert Cancellation.latest(saga, store.get_job(saga).errors).number == number
            assert [scanner.scan(clock.now()) for _ in range(2)] == [1, 0]
        store.control(Retry(), [saga], now=clock.now())


def test_scans_work_through_a_backlog(store, clock, monkeypatch):
    monkeypatch.setattr(cleanups, "BATCH", 2)
    cancel(store, clock, *(add_parked(store, clock) for _ in range(5)))
    clock.advance(3600)
    scanner = CleanupScanner(store)
    assert [scanner.scan(clock.now()) for _ in range(4)] == [2, 2, 1, 0]


def test_cancellation_that_commits_late_is_found(store, clock):
    scanner, (slow, slower) = CleanupScanner(store), [add_parked(store, clock) for _ in range(2)]
    clock.advance(600)
    assert scanner.scan(clock.now()) == 0
    cancel(store, clock, slower, ago=300)
    cancel(store, clock, slow, ago=30)
    scanner.scan(clock.now())
    assert len(list_keys(store)) == 2


def test_cancelled_job_is_kept_as_long_as_its_cleanup_job(store, clock):
    def prune():
        clock.advance(1)
        return store.prune_jobs({"cancelled": timedelta(0)}, now=clock.now())

    cancel(store, clock, saga := add_parked(store, clock), add_parked(store, clock, has_cleanup=False))
    assert prune() == 1
    CleanupScanner(store).scan(clock.now())
    assert prune() == 0
    cancel(store, clock, store.find_by_unique_key(f"$cleanup:{saga}:1").id)
    assert prune() + prune() == 2
