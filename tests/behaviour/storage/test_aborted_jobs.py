"""Finding, keeping and retrying the cancelled and failed jobs that have compensations."""

from datetime import timedelta

import pytest

from django_belay.contract.actions import Cancel, Dismiss, Retry
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Cancelled, Failed, Succeeded
from django_belay.records.cleanup import CLEANED_UP, NEEDED, NOT_RESUMABLE, UNDONE, Cancellation
from django_belay.records.compensations import DECLARED
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import NewStep
from tests.behaviour.operations import ack_job, add_running

FAILED, CANCELLED = Failed(error={"error": "declined"}), Cancelled(reason="enough")
aborted = pytest.mark.parametrize("outcome", [FAILED, CANCELLED], ids=["failed", "cancelled"])


def mark(store, clock, job_id, name):
    store.put_step(job_id, NewStep(name=name, value=b"true"), now=clock.now())


def add_finished(store, clock, outcome, *steps, **fields):
    [job] = add_running(store, clock, **fields)
    for name in steps:
        mark(store, clock, job.id, name)
    ack_job(store, clock, job, outcome)
    clock.advance(1)
    return job.id


def find(store, clock, *, ago=60, limit=10):
    since = clock.now() - timedelta(seconds=ago)
    return [job.id for job in store.find_needing_cleanup(since=since, limit=limit)]


def test_jobs_with_compensations_are_found_in_the_order_that_they_finished(store, clock):
    add_finished(store, clock, Succeeded(), DECLARED)
    add_finished(store, clock, FAILED, NEEDED)
    ids = [add_finished(store, clock, outcome, DECLARED) for outcome in (FAILED, CANCELLED) * 2]
    assert find(store, clock) == ids
    assert find(store, clock, limit=3) == ids[:3]
    assert find(store, clock, ago=2) == ids[2:]


@pytest.mark.parametrize("order", [1, -1])
def test_cleanup_code_and_compensations_are_handled_separately(store, clock, order):
    saga = add_finished(store, clock, CANCELLED, NEEDED, DECLARED)
    for name in [Cancellation(saga, 1).handled_step, Cancellation(saga, 1).abort_step][::order]:
        assert find(store, clock) == [saga]
        mark(store, clock, saga, name)
    assert find(store, clock) == []


@aborted
def test_job_is_kept_as_long_as_its_compensating_job(store, clock, outcome):
    def prune():
        clock.advance(1)
        return store.prune_jobs(RetentionPolicy(dict.fromkeys(Retry.states, timedelta(0))), now=clock.now())

    abort = Cancellation(add_finished(store, clock, outcome, DECLARED), 1)
    assert prune() == 0
    row = NewJob(kind="$cleanup:saga", queue="default", unique_key=abort.abort_key, unique_mode="always")
    [inserted] = store.insert_jobs([row], now=clock.now())
    mark(store, clock, abort.job_id, abort.abort_step)
    assert prune() == 0
    store.control(Cancel(reason="enough"), [inserted.job_id], now=clock.now())
    assert prune() == 0
    store.control(Dismiss(), [inserted.job_id], now=clock.now())
    assert prune() + prune() == 2


@aborted
@pytest.mark.parametrize("action", [Retry(), Retry(tokens=9)], ids=["plain", "budget"])
def test_undone_jobs_are_not_retried(store, clock, outcome, action):
    ids = [add_finished(store, clock, outcome, name) for name in (DECLARED, *NOT_RESUMABLE, NEEDED)]
    before = [store.get_job(pk) for pk in ids[1:-1]]
    ids.append(add_finished(store, clock, Succeeded(), UNDONE))
    results = store.control(action, ids, now=clock.now())
    assert [result.job_id for result in results] == ids
    assert [result.code for result in results] == [None, *["undone"] * len(before), None, "wrong_state"]
    assert [store.get_job(job.id) for job in before] == before


@pytest.mark.parametrize("action", [Retry(force=True), Retry(tokens=9, force=True)], ids=["plain", "budget"])
def test_force_lifts_only_the_marker_of_a_handler(store, clock, action):
    ids = [add_finished(store, clock, FAILED, name, UNDONE) for name in ("work", *CLEANED_UP)]
    assert [result.code for result in store.control(action, ids, now=clock.now())] == [
        None,
        *["undone"] * len(CLEANED_UP),
    ]
    assert [store.get_steps(pk)[-1].name for pk in ids] == ["$forced:2", *[UNDONE] * len(CLEANED_UP)]
    mark(store, clock, ids[0], UNDONE)
    assert [step.name for step in store.get_steps(ids[0])] == ["work", "$forced:2", UNDONE]


def test_higher_shared_budget_does_not_retry_an_undone_child(store, clock):
    [parent] = add_running(store, clock, budget_tokens=1, meta={"$budget_shared": True})
    stopped = Failed(error={"error": "budget_exceeded"})
    ids = [add_finished(store, clock, stopped, name, parent_id=parent.id) for name in (UNDONE, DECLARED)]
    store.control(Retry(tokens=9), [parent.id], now=clock.now())
    assert [store.get_job(pk).state for pk in ids] == ["failed", "ready"]
