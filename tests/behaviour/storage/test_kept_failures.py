"""By default, a failure that is a problem outlives its retention period, with everything that a retry needs."""

from datetime import timedelta

import pytest

from django_belay.contract.actions import Dismiss, Retry
from django_belay.contract.outcome import Cancelled, Failed, Retried
from django_belay.engine import deadlines
from django_belay.engine.options import DEFAULT_RETENTION
from django_belay.records.cleanup import COMPENSATING
from django_belay.records.messages import Inbox
from django_belay.records.reserved import DISCARDED_SCOPE, GAVE_UP_SCOPE, MISSED_UNDOS_SCOPE
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import JobFilter, NewStep
from tests.behaviour.operations import ack_job, add_running

WEEK = timedelta(days=7)
FAILED, EXPECTED = Failed(error={"error": "down"}), Failed(error={"error": "down", "expected": True})
CANCELLED = Cancelled(reason="")


def add_finished(store, clock, *outcome, **columns):
    [job] = add_running(store, clock, **columns)
    ack_job(store, clock, job, *outcome)
    clock.advance(1)
    return job.id


def prune(store, clock, policy=DEFAULT_RETENTION):
    """Prune after a year, and return the IDs that remain."""
    clock.advance(52 * WEEK)
    while store.prune_jobs(policy, now=clock.now()):
        pass
    return sorted(job.id for job in store.list_jobs(JobFilter(), limit=99))


def dismiss(store, clock, job_id):
    assert store.control(Dismiss(), [job_id], now=clock.now())[0].done


def test_problem_is_kept_until_it_is_dismissed(store, clock):
    problem, *_ = (add_finished(store, clock, outcome) for outcome in (FAILED, EXPECTED, CANCELLED))
    assert prune(store, clock) == [problem]
    dismiss(store, clock, problem)
    assert prune(store, clock) == []


def add_overdue(store, clock, *, was_retrying=True, **columns):
    job_id = add_finished(store, clock, Retried(ready_at=clock.now() + WEEK, error=FAILED.error), **columns)
    store.control(deadlines.CANCEL, [job_id], now=clock.now())
    store.put_marks(GAVE_UP_SCOPE, [job_id] * was_retrying, now=clock.now())
    clock.advance(1)
    return job_id


def test_job_that_failed_until_its_deadline_is_kept_like_a_failure(store, clock):
    member = add_finished(store, clock, CANCELLED, workflow_id="w", wf_name="a")
    problem = add_overdue(store, clock, workflow_id="w", wf_name="b")
    add_overdue(store, clock, was_retrying=False)
    store.put_marks(
        GAVE_UP_SCOPE, [add_finished(store, clock, CANCELLED)], now=clock.now()
    )  # It was retried.
    assert prune(store, clock) == [member, problem]
    dismiss(store, clock, problem)
    assert prune(store, clock) == []


def test_jobs_that_failed_until_their_deadlines_share_the_bound(store, clock):
    oldest, failed = add_overdue(store, clock), add_finished(store, clock, FAILED)
    add_overdue(store, clock, was_retrying=False)
    newest, other = add_overdue(store, clock), [add_overdue(store, clock, kind="other") for _ in range(2)]
    clock.advance(WEEK)
    recent = add_overdue(store, clock)
    dismissed = store.dismiss_old_failures(DEFAULT_RETENTION, task_kinds=[], keep=1, now=clock.now())
    assert dismissed == {"k": [oldest, failed], "other": other[:1]}
    assert prune(store, clock) == [newest, other[1], recent]


def test_period_that_the_project_sets_applies_to_problems(store, clock):
    add_finished(store, clock, FAILED)
    assert prune(store, clock, RetentionPolicy(DEFAULT_RETENTION.periods)) == []


@pytest.mark.parametrize("is_undone", [False, True])
def test_descendants_are_kept_with_a_problem(store, clock, is_undone):
    parent = add_finished(store, clock, FAILED)
    if is_undone:
        store.put_step(parent, NewStep(name=COMPENSATING, value=b"1"), now=clock.now())
    children = [add_finished(store, clock, *end, parent_id=parent) for end in ([], [EXPECTED], [CANCELLED])]
    grandchild = add_finished(store, clock, CANCELLED, parent_id=children[-1])
    assert prune(store, clock) == [parent, *children, grandchild]
    dismiss(store, clock, parent)
    assert prune(store, clock) == []


def test_workflow_is_kept_with_a_problem(store, clock):
    endings = [FAILED], [], [CANCELLED], [EXPECTED]
    members = [
        add_finished(store, clock, *end, workflow_id="w", wf_name=str(n)) for n, end in enumerate(endings)
    ]
    assert prune(store, clock) == members
    dismiss(store, clock, members[0])
    assert prune(store, clock) == []


@pytest.mark.parametrize("columns", [{}, {"unique_key": "chat", "unique_mode": "incomplete"}])
def test_signals_and_messages_are_kept_for_a_retry(store, clock, columns):
    [job] = add_running(store, clock, workflow_id="w", wf_name="a", **columns)
    signals = [(f"job:{job.id}", "paid"), ("wf:w", "paid"), (MISSED_UNDOS_SCOPE, str(job.id))]
    for scope, name in signals:
        store.put_signal(scope, name, 1, now=clock.now())
    store.put_message(Inbox.of(job), "m", 1, now=clock.now())
    ack_job(store, clock, job, FAILED)

    def find_kept():
        prune(store, clock)
        store.prune_signals(older_than=clock.now() - WEEK)
        return [
            store.find_message(Inbox.of(job)),
            *(store.find_signal([scope], name) for scope, name in signals),
        ]

    assert all(find_kept())
    dismiss(store, clock, job.id)
    assert not any(find_kept())


def test_old_failures_are_bounded_for_each_kind_and_counted(store, clock):
    def add_failures(kind, count):
        return [add_finished(store, clock, FAILED, kind=kind) for _ in range(count)]

    def apply_bound(before):
        policy = RetentionPolicy({"failed": clock.now() - before})
        return store.dismiss_old_failures(policy, task_kinds=["task"], keep=2, now=clock.now())

    rare, tasks = add_failures("rare", 2), add_failures("task", 3)
    common, cleanups = add_failures("common", 4), add_failures("$cleanup:common", 3)
    add_finished(store, clock, EXPECTED, kind="rare")
    before = clock.now() - timedelta(milliseconds=1)
    recent = add_failures("common", 1)

    assert apply_bound(before) == {"task": tasks, "common": common[:2]}
    assert apply_bound(before) == {}
    assert apply_bound(clock.now()) == {"common": common[2:3]}
    assert [(one.name, one.payload) for one in store.list_signals(DISCARDED_SCOPE)] == [("common", 3)]
    assert prune(store, clock) == [*rare, common[3], *cleanups, *recent]


def test_retried_job_is_no_longer_an_old_failure(store, clock):
    job_id = add_finished(store, clock, FAILED)
    assert prune(store, clock) == [job_id]
    store.control(Retry(), [job_id], now=clock.now())
    assert store.dismiss_old_failures(DEFAULT_RETENTION, task_kinds=[], keep=0, now=clock.now()) == {}


def test_new_sweeper_gets_past_many_kept_failures(store, clock, monkeypatch):
    monkeypatch.setattr("django_belay.storage.postgres.retention.MAX_PAGES", 2)
    for outcome in (FAILED, FAILED, FAILED, EXPECTED):
        add_finished(store, clock, outcome)
    assert store.prune_jobs(DEFAULT_RETENTION, now=clock.advance(WEEK), limit=1) == 1
