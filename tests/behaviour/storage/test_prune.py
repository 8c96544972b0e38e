"""Deleting old jobs, signals, rate counters and worker records (§8.7)."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.actions import Retry
from django_belay.contract.admission import Limits, Rate, window_start
from django_belay.contract.outcome import Cancelled, Failed, Outcome, Succeeded
from django_belay.contract.state import State
from django_belay.contract.uniqueness import window_key
from django_belay.records.messages import CONTINUED
from django_belay.records.reserved import ANCESTORS_KEY, OVERDUE_SCOPE, SHARED_KEY
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import ClaimRound, Demand, JobFilter, NewStep, NodeRow, Storage
from django_belay.storage.postgres.retention import MAX_DELETE_FAILURES
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import (
    ack_job,
    add,
    add_running,
    claim,
    claim_one,
    claim_under_limits,
    get_states,
    make_awaiting,
)

DAY = timedelta(days=1)
WEEK_S = 7 * 86_400
RETENTION: dict[State, timedelta | None] = {"succeeded": DAY, "failed": 7 * DAY, "cancelled": None}


def prune(store: Storage, clock: SimClock, **options: Any) -> int:
    return store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now(), **options)


def remaining_ids(
    connection: psycopg.Connection[Any], table: str = "belay_jobs", column: str = "id"
) -> list[int]:
    rows = connection.execute(f"SELECT {column} FROM {table} ORDER BY 1").fetchall()
    return [row[0] for row in rows]


def test_retention_is_per_state(store: Storage, clock: SimClock, connection: psycopg.Connection[Any]) -> None:
    succeeded, failed, cancelled = add_running(store, clock, 3)
    ack_job(store, clock, succeeded)
    ack_job(store, clock, failed, Failed(error={}))
    ack_job(store, clock, cancelled, Cancelled(reason=""))
    clock.advance(DAY - timedelta(seconds=1))
    assert prune(store, clock) == 0
    clock.advance(1)
    assert prune(store, clock) == 1
    assert remaining_ids(connection) == [failed.id, cancelled.id]
    clock.advance(6 * DAY)
    assert prune(store, clock) == 1
    clock.advance(1000 * DAY)
    assert prune(store, clock) == 0
    assert remaining_ids(connection) == [cancelled.id]


def test_step_and_event_rows_are_deleted_with_job(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    pruned, kept = add_running(store, clock, 2)
    for job in (pruned, kept):
        store.put_step(job.id, NewStep(name="s", value=b"1"), now=clock.now())
        store.append_event(job.id, {}, now=clock.now())
    ack_job(store, clock, pruned)
    clock.advance(DAY)
    prune(store, clock)
    assert remaining_ids(connection, "belay_steps", "job_id") == [kept.id]
    assert remaining_ids(connection, "belay_events", "job_id") == [kept.id]


@pytest.mark.parametrize(("mode", "suffix"), [("incomplete", ""), ("always", ":deadline:1")])
def test_job_is_kept_until_its_failure_handler_succeeds(
    store: Storage, clock: SimClock, mode: str, suffix: str
) -> None:
    job, other = add_running(store, clock, 2)
    for one in (job, other):
        ack_job(store, clock, one, Failed(error={}))
    add(store, clock, queue="idle", unique_key=f"$on_failure:{other.id}0:alert", unique_mode="incomplete")
    [handler] = add_running(store, clock, unique_key=f"$on_failure:{job.id}:alert{suffix}", unique_mode=mode)
    clock.advance(7 * DAY)
    assert prune(store, clock) == 1
    ack_job(store, clock, handler, Failed(error={}))
    assert prune(store, clock) == 0
    store.control(Retry(), [handler.id], now=clock.now())
    assert (prune(store, clock), get_states(store, [job.id])) == (0, ["failed"])
    ack_job(store, clock, claim_one(store, clock, queue="running"))
    assert prune(store, clock) == 1


def test_retried_job_is_kept_until_its_failure_handler_finishes(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, Failed(error={}))
    [handler] = add_running(store, clock, unique_key=f"$on_failure:{job.id}:alert", unique_mode="incomplete")
    store.control(Retry(), [job.id], now=clock.now())
    ack_job(store, clock, claim_one(store, clock, queue="running"))
    clock.advance(DAY)
    assert prune(store, clock) == 0
    ack_job(store, clock, handler, Failed(error={}))
    assert prune(store, clock) == 1


def test_overdue_job_is_kept_until_a_sweeper_has_ended_it(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.put_marks(OVERDUE_SCOPE, [job.id], now=clock.now())
    ack_job(store, clock, job, Cancelled(reason="deadline"))
    policy = RetentionPolicy({"cancelled": DAY})
    assert store.prune_jobs(policy, now=clock.advance(DAY)) == 0
    store.clear_marks(OVERDUE_SCOPE, [job.id])
    assert store.prune_jobs(policy, now=clock.now()) == 1


def test_pruned_job_has_no_steps_or_events(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.put_step(job.id, NewStep(name="s", value=b"1"), now=clock.now())
    store.append_event(job.id, {}, now=clock.now())
    ack_job(store, clock, job)
    clock.advance(DAY)
    assert prune(store, clock) == 1
    assert store.get_steps(job.id) == []
    assert store.find_step(job.id, "s") is None
    assert store.list_events(job.id) == []


def test_unfinished_jobs_are_not_pruned(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    add(store, clock)
    add(store, clock, state="held", workflow_id="w", wf_deps=("a",))
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job))
    add_running(store, clock)
    clock.advance(10_000 * DAY)
    prune(store, clock)
    assert len(remaining_ids(connection)) == 4


def test_future_finished_at_does_not_block_pruning(store: Storage, clock: SimClock) -> None:
    early, late = add_running(store, clock, 2)
    clock.advance(365 * DAY)
    ack_job(store, clock, early)
    clock.advance(-365 * DAY)
    ack_job(store, clock, late)
    clock.advance(DAY)
    assert prune(store, clock) == 1
    assert [job.id for job in store.list_jobs(JobFilter(), limit=9)] == [early.id]


def test_child_is_kept_until_parent_finishes(store: Storage, clock: SimClock) -> None:
    [parent] = add_running(store, clock, queue="parents")
    [child] = add_running(store, clock, parent_id=parent.id)
    ack_job(store, clock, child)
    clock.advance(DAY)
    assert prune(store, clock) == 0
    ack_job(store, clock, parent)
    assert prune(store, clock) == 1


def test_child_of_missing_parent_is_pruned(store: Storage, clock: SimClock) -> None:
    [child] = add_running(store, clock, parent_id=4711)
    ack_job(store, clock, child)
    clock.advance(DAY)
    assert prune(store, clock) == 1


def test_member_is_kept_until_workflow_finishes(store: Storage, clock: SimClock) -> None:
    first, second = add_running(store, clock, 2, workflow_id="w", wf_name="a")
    ack_job(store, clock, first)
    clock.advance(DAY)
    assert prune(store, clock) == 0
    ack_job(store, clock, second)
    clock.advance(DAY)
    assert prune(store, clock) == 2


@pytest.mark.parametrize("outcome", [Failed(error={}), Cancelled(reason="")])
def test_dependencies_and_children_are_kept_while_retry_is_possible(
    store: Storage, clock: SimClock, outcome: Outcome
) -> None:
    """After a retry, a pruned dependency would block the member and a pruned child would fail the parent."""
    retention: dict[State, timedelta | None] = {"succeeded": DAY, "failed": 7 * DAY, "cancelled": 7 * DAY}
    [parent] = add_running(store, clock, queue="parents")
    [child] = add_running(store, clock, parent_id=parent.id)
    [first] = add_running(store, clock, workflow_id="w", wf_name="a")
    ids = add(store, clock, workflow_id="w", wf_name="b", wf_deps=("a",), state="held")
    for job in (child, first):
        ack_job(store, clock, job)
    for job in (parent, claim_one(store, clock)):
        ack_job(store, clock, job, outcome)
    clock.advance(2 * DAY)
    assert store.prune_jobs(RetentionPolicy(retention), now=clock.now()) == 0
    assert store.control(Retry(), [ids[0]], now=clock.now())[0].state == "ready"
    ack_job(store, clock, claim_one(store, clock))
    clock.advance(5 * DAY)
    store.prune_jobs(RetentionPolicy(retention), now=clock.now())
    assert store.list_jobs(JobFilter(), limit=9) == []


@pytest.mark.parametrize(
    ("columns", "result", "is_kept"),
    [
        ({}, None, False),
        ({"budget_tokens": 9}, None, False),
        ({"budget_tokens": 9, "meta": {SHARED_KEY: True}}, None, True),
        ({"parent_id": 4711, "meta": {ANCESTORS_KEY: [4711]}}, None, True),
        ({"unique_key": "actor", "unique_mode": "incomplete"}, CONTINUED, True),
    ],
    ids=["plain", "own budget", "shared budget", "ancestor's budget", "continued"],
)
def test_which_jobs_are_kept_for_unfinished_descendants(
    store: Storage, clock: SimClock, columns: dict[str, Any], result: bytes | None, is_kept: bool
) -> None:
    """Each backend skips the search for descendants where it expects ``is_needed()`` not to ask for them."""
    [job] = add_running(store, clock, queue="parents", **columns)
    [child] = add_running(store, clock, parent_id=job.id)
    [grandchild] = add_running(store, clock, parent_id=child.id)
    ack_job(store, clock, child, Cancelled(reason=""))
    ack_job(store, clock, job, Succeeded(result=result))
    clock.advance(DAY)
    assert prune(store, clock) == (0 if is_kept else 1)
    ack_job(store, clock, grandchild)
    assert prune(store, clock) == (1 if is_kept else 0)


def test_job_with_window_key_is_kept_until_window_ends(store: Storage, clock: SimClock) -> None:
    window = timedelta(days=90)
    key = window_key("report", window=window, now=clock.now())
    [job] = add_running(store, clock, unique_key=key, unique_mode="window")
    ack_job(store, clock, job)
    clock.advance(2 * DAY)
    assert prune(store, clock) == 0
    clock.advance(2 * window)
    assert prune(store, clock) == 1


@pytest.mark.parametrize("key", ["$spawn:1:a:0", "plain", "report@7"])
def test_always_key_does_not_extend_retention(store: Storage, clock: SimClock, key: str) -> None:
    [job] = add_running(store, clock, unique_key=key, unique_mode="always")
    ack_job(store, clock, job)
    clock.advance(DAY)
    assert prune(store, clock) == 1


@pytest.mark.parametrize(
    "assignment",
    [
        "unique_key = 'k@1', inserted_at = 'infinity'",
        "unique_key = 'k@1', inserted_at = '-infinity'",
        "unique_key = 'k@3', inserted_at = '9000-01-01'",
        "unique_key = 'k@' || repeat('9', 400)",
        "unique_key = 'k@' || repeat('9', 5000)",
    ],
)
def test_malformed_window_key_does_not_block_pruning(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], assignment: str
) -> None:
    malformed, plain = add_running(store, clock, 2)
    ack_job(store, clock, malformed)
    ack_job(store, clock, plain)
    connection.execute(
        f"UPDATE belay_jobs SET unique_mode = 'window', {assignment} WHERE id = {malformed.id}"
    )
    clock.advance(DAY)
    prune(store, clock)
    assert plain.id not in remaining_ids(connection)


@pytest.mark.usefixtures("one_owner")
def test_limited_batches_advance_past_retained_jobs(store: Storage, clock: SimClock) -> None:
    [parent] = add_running(store, clock, queue="parents")
    retained = add_running(store, clock, 60, parent_id=parent.id)
    for job in retained:
        ack_job(store, clock, job)
    clock.advance(1)
    for job in add_running(store, clock, 25):
        ack_job(store, clock, job)
    clock.advance(2 * DAY)
    counts = [prune(store, clock, limit=10) for _ in range(6)]
    assert max(counts) <= 10
    assert sum(counts) == 25
    assert set(get_states(store, [job.id for job in retained])) == {"succeeded"}


def test_locked_or_retried_job_is_not_pruned(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, Failed(error={}))
    clock.advance(8 * DAY)
    with connection.transaction():
        connection.execute("SELECT 1 FROM belay_jobs FOR UPDATE")
        assert prune(store, clock) == 0
    store.control(Retry(), [job.id], now=clock.now())
    assert prune(store, clock) == 0
    assert [claimed.id for claimed in claim(store, clock, queue="running")] == [job.id]


@pytest.mark.parametrize("referenced", [slice(1, 2), slice(0, MAX_DELETE_FAILURES + 2)])
def test_jobs_referenced_by_foreign_key_are_skipped(
    store: Storage,
    clock: SimClock,
    connection: psycopg.Connection[Any],
    caplog: pytest.LogCaptureFixture,
    referenced: slice,
) -> None:
    """Django creates a deferred constraint like this for each ``ForeignKey``."""
    jobs = add_running(store, clock, MAX_DELETE_FAILURES + 5)
    for job in jobs:
        ack_job(store, clock, job)
    kept = [job.id for job in jobs[referenced]]
    connection.execute(
        "CREATE TABLE report (job_id bigint REFERENCES belay_jobs (id) DEFERRABLE INITIALLY DEFERRED)"
    )
    try:
        connection.execute("INSERT INTO report SELECT unnest(%s::bigint[])", (kept,))
        clock.advance(DAY)
        assert prune(store, clock) == len(jobs) - len(kept)
        assert remaining_ids(connection) == kept
        assert "report" in caplog.text
    finally:
        connection.execute("DROP TABLE report")


def test_expired_signals_are_pruned_in_batches(store: Storage, clock: SimClock) -> None:
    for number in range(5):
        store.put_signal("s", f"old{number}", 1, now=clock.now())
    clock.advance(10)
    store.put_signal("s", "new", 1, now=clock.now())
    older_than = clock.now() - timedelta(seconds=1)
    assert [store.prune_signals(older_than=older_than, limit=3) for _ in range(3)] == [3, 2, 0]
    assert [signal.name for signal in store.list_signals("s")] == ["new"]


@pytest.fixture
def short_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_belay.storage.postgres.retention.SIGNALS_PER_PAGE", 3)
    monkeypatch.setattr("django_belay.storage.journal.store.sweep_index.KEPT_SIGNALS_PER_SCAN", 3)


@pytest.mark.parametrize("backend", ["postgres_store", "journal_store"])
@pytest.mark.usefixtures("short_scans")
def test_scans_resume_after_the_signals_that_are_kept(
    backend: str, request: pytest.FixtureRequest, clock: SimClock
) -> None:
    store: Storage = request.getfixturevalue(backend)
    [waiting] = add(store, clock)
    for number in range(10):
        store.put_signal(f"job:{waiting}", f"kept{number}", 1, now=clock.advance(1))
    store.put_signal("s", "old", 1, now=clock.advance(1))
    assert store.prune_signals(older_than=clock.now()) == 1  # The first pass is complete.
    store.put_signal("s", "old", 1, now=clock.advance(1))
    counts = [store.prune_signals(older_than=clock.now()) for _ in range(4)]
    assert (counts[0], sum(counts)) == (0, 1)


def test_signal_is_kept_until_its_job_or_workflow_finishes(store: Storage, clock: SimClock) -> None:
    """A queue can stay paused beyond the signal retention period, and its jobs still need their signals."""
    waiting, finished = add_running(store, clock, 2)
    [member] = add_running(store, clock, workflow_id="w", wf_name="a", queue="members")
    scopes = [
        f"job:{waiting.id}",
        "wf:w",
        f"job:{finished.id}",
        "wf:gone",
        "job:0",
        "job:x",
        "job:99999999999999999999",
    ]
    ack_job(store, clock, waiting, make_awaiting(waiting))
    ack_job(store, clock, finished)
    for scope in scopes:
        store.put_signal(scope, "go", 1, now=clock.now())

    def prune_and_list_scopes() -> list[str]:
        store.prune_signals(older_than=clock.now())
        return [scope for scope in scopes if store.list_signals(scope)]

    assert prune_and_list_scopes() == scopes[:2]
    ack_job(store, clock, member)
    assert prune_and_list_scopes() == scopes[:1]
    ack_job(store, clock, claim_one(store, clock, queue="running"))
    assert prune_and_list_scopes() == []


def test_old_rate_windows_are_pruned(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    for pause in (2 * DAY, timedelta(minutes=1), timedelta(0)):
        store.debit_counters([("queue:q", window_start(clock.now(), 60), 1)], now=clock.now())
        clock.advance(pause)
    assert store.prune_rate(older_than=clock.now() - DAY) == 1
    assert connection.execute("SELECT count(*) FROM belay_rate").fetchone() == (2,)


def test_weekly_rate_window_survives_pruning(store: Storage, clock: SimClock) -> None:
    """The current window started days ago. Deleting its counter would reset the limit at every sweep."""
    clock.advance(6 * DAY - timedelta(seconds=clock.now().timestamp() % WEEK_S))
    add(store, clock, 9, queue="q")

    def take(count: int) -> int:
        now = clock.now()
        jobs = claim_under_limits(
            store,
            ClaimRound(leased_by="node:1:1", lease_until=now + DAY),
            demand=Demand(queue="q", take=count),
            limits=Limits(rate=Rate(allowed=5, period_s=WEEK_S)),
            local_limit=9,
            now=now,
        )
        return len(jobs)

    assert take(3) == 3
    store.prune_rate(older_than=clock.now() - DAY)
    assert take(9) == 2
    clock.advance(DAY)  # The previous window has just ended, so it still counts in full.
    store.prune_rate(older_than=clock.now() - DAY)
    assert take(9) == 0


def test_workers_without_recent_heartbeat_are_pruned(store: Storage, clock: SimClock) -> None:
    for name in ("old", "new"):
        store.heartbeat(
            NodeRow(
                incarnation=name, node=name, started_at=clock.now(), beat_at=clock.advance(10),
                claimed_at=None, facts={},
            )
        )  # fmt: skip
    assert store.prune_nodes(older_than=clock.now()) == 1
    assert [node.incarnation for node in store.list_nodes()] == ["new"]
