"""Reclaiming jobs whose leases have expired (§6)."""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.actions import Cancel
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import iso
from django_belay.storage.base import JobFilter, Reclaimed, Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import (
    LEASE_TTL,
    ack_job,
    add,
    add_running,
    claim_one,
    get_states,
    make_awaiting,
)

DELAY = timedelta(seconds=4)


def reclaim(store: Storage, clock: SimClock, **options: Any) -> list[Reclaimed]:
    return store.reclaim_expired(now=clock.now(), backoff=lambda _attempt: DELAY, **options)


def test_expired_job_is_retried_after_backoff(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    clock.advance(LEASE_TTL)

    assert reclaim(store, clock) == [
        Reclaimed(job_id=job.id, kind="k", leased_by=job.leased_by, state="ready")
    ]

    after = store.get_job(job.id)
    assert (after.attempt, after.ready_at, after.leased_by) == (1, clock.now() + DELAY, None)
    assert after.errors == [{"error": "lease_expired", "at": iso(clock.now()), "attempt": 1}]


def test_unexpired_lease_is_not_reclaimed(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    clock.advance(LEASE_TTL - timedelta(microseconds=1))
    assert reclaim(store, clock) == []
    assert get_states(store, [job.id]) == ["running"]


def test_expired_last_attempt_fails_and_updates_workflow_and_parent(store: Storage, clock: SimClock) -> None:
    [parent] = add(store, clock, queue="parents")
    [job] = add_running(store, clock, max_attempts=1, workflow_id="w", wf_name="a", parent_id=parent)
    [held] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",))
    waiting = claim_one(store, clock, queue="parents")
    ack_job(store, clock, waiting, make_awaiting(waiting, "$children"))
    clock.advance(LEASE_TTL)

    [reclaimed] = reclaim(store, clock)

    assert reclaimed.state == "failed"
    assert get_states(store, [job.id, held, parent]) == ["failed", "cancelled", "ready"]
    assert store.get_job(job.id).finished_at == clock.now()


def test_follow_up_is_inserted_only_for_failed_job(store: Storage, clock: SimClock) -> None:
    [last] = add_running(store, clock, max_attempts=1)
    [other] = add_running(store, clock, max_attempts=2)
    clock.advance(LEASE_TTL)

    def follow_ups(job_id: int, kind: str) -> list[NewJob]:
        return [NewJob(kind="after", input={"job_id": job_id, "kind": kind})]

    reclaim(store, clock, follow_ups=follow_ups)

    assert get_states(store, [last.id, other.id]) == ["failed", "ready"]
    after = store.list_jobs(JobFilter(kind="after"), limit=10)
    assert [job.input for job in after] == [{"job_id": last.id, "kind": "k"}]


def test_invalid_follow_up_does_not_prevent_reclaim(
    store: Storage, clock: SimClock, caplog: pytest.LogCaptureFixture
) -> None:
    [bad, good] = add_running(store, clock, 2, max_attempts=1)
    clock.advance(LEASE_TTL)
    kinds = {bad.id: "\0", good.id: "after"}
    reclaim(store, clock, follow_ups=lambda job_id, _kind: [NewJob(kind=kinds[job_id])])
    assert get_states(store, [bad.id, good.id]) == ["failed", "failed"]
    assert len(store.list_jobs(JobFilter(kind="after"), limit=10)) == 1
    assert f"job {bad.id} (k)" in caplog.text


def test_expired_job_with_cancel_request_is_cancelled(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.control(Cancel(reason="enough"), [job.id], now=clock.now())
    clock.advance(LEASE_TTL)
    [reclaimed] = reclaim(store, clock)
    assert reclaimed.state == "cancelled"
    assert [sorted(entry) for entry in store.get_job(job.id).errors] == [["at", "attempt", "error", "reason"]]


def test_backoff_receives_attempt_number(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    attempts: list[int] = []
    clock.advance(LEASE_TTL)

    def backoff(attempt: int) -> timedelta:
        attempts.append(attempt)
        return DELAY

    store.reclaim_expired(now=clock.now(), backoff=backoff)
    assert set(attempts) == {job.attempt}


def test_reclaim_respects_limit(store: Storage, clock: SimClock) -> None:
    add_running(store, clock, 5)
    clock.advance(LEASE_TTL)
    assert [len(reclaim(store, clock, limit=2)) for _ in range(4)] == [2, 2, 1, 0]


@pytest.mark.usefixtures("short_lock_timeouts")
def test_locked_row_is_skipped(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], caplog: pytest.LogCaptureFixture
) -> None:
    held, free = add_running(store, clock, 2)
    clock.advance(LEASE_TTL)
    with connection.transaction():
        connection.execute("SELECT 1 FROM belay_jobs WHERE id = %s FOR UPDATE", (held.id,))
        assert [result.job_id for result in reclaim(store, clock)] == [free.id]
    assert "Could not reclaim" not in caplog.text  # Waiting for the row would log a lock timeout.


@pytest.mark.usefixtures("short_lock_timeouts")
def test_held_workflow_locks_do_not_block_other_jobs(
    make_postgres_store: Callable[..., PostgresStore], behaviour_params: dict[str, str], clock: SimClock
) -> None:
    """Lock timeouts on several workflows must not be mistaken for an outage, which would end the sweep."""
    store = make_postgres_store()
    for number in range(4):
        add_running(store, clock, workflow_id=f"w{number}", wf_name="a")
        clock.advance(1)
    [free] = add_running(store, clock)
    clock.advance(LEASE_TTL)
    with psycopg.connect(**behaviour_params) as blocker:
        blocker.execute(
            "SELECT pg_advisory_xact_lock(hashtext('belay_wf:w' || n)) FROM generate_series(0, 3) AS n"
        )
        assert [result.job_id for result in reclaim(store, clock)] == [free.id]
        assert reclaim(store, clock) == []
    assert len(reclaim(store, clock)) == 4


@pytest.mark.parametrize("limit", [200, 1])
def test_failing_row_is_logged_and_skipped(
    store: Storage,
    clock: SimClock,
    connection: psycopg.Connection[Any],
    caplog: pytest.LogCaptureFixture,
    limit: int,
) -> None:
    """The failing row is the oldest, so every sweep reaches it first."""
    [bad] = add_running(store, clock, kind="poison", queue="p")
    clock.advance(1)
    good = add_running(store, clock, 2)
    clock.advance(LEASE_TTL)
    connection.execute(
        "ALTER TABLE belay_jobs ADD CONSTRAINT refuse CHECK (kind <> 'poison' OR state = 'running')"
    )
    try:
        with caplog.at_level(logging.WARNING, "django_belay.sweeper"):
            reclaimed = [result.job_id for _ in good for result in reclaim(store, clock, limit=limit)]
    finally:
        connection.execute("ALTER TABLE belay_jobs DROP CONSTRAINT refuse")
    assert sorted(reclaimed) == [job.id for job in good]
    assert get_states(store, [bad.id]) == ["running"]
    assert f"job {bad.id} (poison)" in caplog.text


@pytest.mark.parametrize(
    "assignment",
    [
        "leased_by = NULL",
        "errors = 'null'",
        "lease_until = '-infinity'",
        "kind = 'Elixir.Unknown'",
        "max_attempts = -1",
    ],
)
def test_malformed_rows_are_reclaimed(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], assignment: str
) -> None:
    jobs = add_running(store, clock, 3)
    connection.execute(f"UPDATE belay_jobs SET {assignment} WHERE id = {jobs[1].id}")
    clock.advance(LEASE_TTL)
    assert sorted(result.job_id for result in reclaim(store, clock)) == [job.id for job in jobs]


def test_running_jobs_without_lease_are_reclaimed_in_batches(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    """No transition writes such a row, but it would block its parent and its workflow forever."""
    lost = add_running(store, clock, 5, workflow_id="w", wf_name="a")
    [dependent] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",), queue="x")
    [alive] = add_running(store, clock)
    connection.execute(
        "UPDATE belay_jobs SET lease_until = NULL, leased_by = NULL, max_attempts = 1 WHERE id = ANY(%s)",
        [[job.id for job in lost]],
    )
    assert len(reclaim(store, clock, limit=3)) == 3
    assert [result.leased_by for result in reclaim(store, clock)] == [None, None]
    assert get_states(store, [*(job.id for job in lost), alive.id]) == ["failed"] * 5 + ["running"]
    assert get_states(store, [dependent]) == ["cancelled"]
