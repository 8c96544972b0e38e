"""Finding the cancelled jobs that need a cleanup job, and keeping them for it."""

from datetime import timedelta

import pytest

from django_belay.contract.actions import Cancel, Dismiss, Retry
from django_belay.contract.outcome import Failed
from django_belay.contract.state import TERMINAL
from django_belay.engine.supervisor import cleanups
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.records.cleanup import COMPENSATING, RETRIED_REASON, Cancellation
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import JobFilter, NewStep
from tests.behaviour.operations import ack_job, add_running, claim_one
from tests.behaviour.storage.cleanup_jobs_helpers import add_failed_cleanup, add_parked, cancel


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

        def put_steps(self, *args, **kwargs):
            raise SystemExit

    cancel(store, clock, saga := add_parked(store, clock))
    with pytest.raises(SystemExit):
        CleanupScanner(Dying()).scan(clock.now())
    assert [CleanupScanner(store).scan(clock.now()) for _ in range(2)] == [1, 0]
    assert list_keys(store) == [f"$cleanup:{saga}:1"]


def test_steps_of_several_jobs_skip_missing_jobs_and_keep_earlier_values(store, clock):
    first, second = (add_parked(store, clock, has_cleanup=False) for _ in range(2))
    store.put_step(first, NewStep(name="s", value=b"1"), now=clock.now())
    store.put_steps([second + 1, first, second], [NewStep(name="s", value=b"2")] * 3, now=clock.now())
    assert [store.find_step(pk, "s").value for pk in (first, second)] == [b"1", b"2"]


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
    assert [scanner.scan(clock.now(), turn_s=0), scanner.is_behind] == [2, True]
    assert [scanner.scan(clock.now()), scanner.is_behind] == [3, False]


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
        return store.prune_jobs(RetentionPolicy({"cancelled": timedelta(0)}), now=clock.now())

    cancel(store, clock, saga := add_parked(store, clock), add_parked(store, clock, has_cleanup=False))
    assert prune() == 1
    CleanupScanner(store).scan(clock.now())
    assert prune() == 0
    cleanup = store.find_by_unique_key(f"$cleanup:{saga}:1").id
    cancel(store, clock, cleanup)
    assert prune() == 0
    results = store.control(Dismiss(), [saga, cleanup], now=clock.now())
    assert [(result.code, result.state) for result in results] == [
        ("wrong_state", "cancelled"),
        (None, "cancelled"),
    ]
    assert prune() + prune() == 2


def prune_all(store, clock):
    """Prune every job that may go, and return the IDs of the others."""
    clock.advance(1)
    while store.prune_jobs(RetentionPolicy(dict.fromkeys(TERMINAL, timedelta(0))), now=clock.now()):
        pass
    return sorted(job.id for job in store.list_jobs(JobFilter(), limit=100))


@pytest.mark.parametrize("ending", ["dismissed", "succeeded"])
def test_failed_cleanup_and_its_job_are_kept_until_it_is_resolved(store, clock, ending):
    saga, cleanup = add_failed_cleanup(store, clock)
    ack_job(store, clock, add_running(store, clock)[0], Failed(error={"error": "unrelated"}))
    assert prune_all(store, clock) == [saga, cleanup]
    store.control(Dismiss() if ending == "dismissed" else Retry(), [cleanup], now=clock.now())
    if ending == "succeeded":
        ack_job(store, clock, claim_one(store, clock, queue="parked"))
    assert prune_all(store, clock) == []


def test_failed_cleanup_is_not_kept_once_its_job_has_succeeded(store, clock):
    saga, _cleanup = add_failed_cleanup(store, clock)
    store.control(Retry(), [saga], now=clock.now())
    ack_job(store, clock, claim_one(store, clock, queue="parked"))
    assert prune_all(store, clock) == []


def test_failed_cleanup_keeps_its_job_after_a_later_abort(store, clock):
    saga, cleanup = add_failed_cleanup(store, clock)
    store.control(Retry(), [saga], now=clock.now())
    cancel(store, clock, saga)
    CleanupScanner(store).scan(clock.now())
    later = store.find_by_unique_key(f"$cleanup:{saga}:2").id
    store.control(Cancel(reason=RETRIED_REASON), [later], now=clock.now())
    assert prune_all(store, clock) == [saga, cleanup]


@pytest.mark.parametrize("is_undone", [False, True])
def test_undone_job_is_kept_while_a_child_can_be_resumed(store, clock, is_undone):
    parent = add_parked(store, clock, has_cleanup=False)
    child = add_parked(store, clock, has_cleanup=False, parent_id=parent)
    ack_job(store, clock, add_running(store, clock, parent_id=parent)[0])
    cancel(store, clock, parent)
    if is_undone:
        store.put_step(parent, NewStep(name=COMPENSATING, value=b"1"), now=clock.now())
    assert (parent in prune_all(store, clock)) == is_undone
    cancel(store, clock, child)
    assert prune_all(store, clock) == []
