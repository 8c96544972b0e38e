"""Recording the outcome of an attempt (§7)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest import mock

import psycopg
import pytest

from django_belay.contract.actions import Cancel
from django_belay.contract.error_entry import MAX_ENTRIES, TRACEBACK_BYTES, append_error_entry
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import (
    Awaiting,
    Cancelled,
    Failed,
    Outcome,
    Retried,
    Snoozed,
    Succeeded,
    apply_outcome,
)
from django_belay.contract.state import State
from django_belay.exceptions import Contended, StorageError
from django_belay.storage.base import Ack, AckGroupError, Applied, JobFilter, Stale, Storage
from django_belay.storage.postgres.acks import MAX_GROUP
from django_belay.storage.postgres.grouping import MAX_WAIT_MS, MIN_WAIT_MS
from django_belay.storage.postgres.pool import PoolSession
from django_belay.storage.postgres.store import PostgresStore
from django_belay.storage.postgres.transitions import apply_transition
from django_belay.testing.clock import START, SimClock
from tests.behaviour.operations import (
    LEASE_TTL,
    ack_job,
    add,
    add_running,
    claim,
    claim_one,
    get_states,
    make_ack,
    make_awaiting,
)
from tests.behaviour.workbench import Workbench

LATER = START + timedelta(minutes=5)
ERROR = {"error": "no", "attempt": 1}
PARK = Awaiting(scope="s", name="go", read_scopes=("s",), deadline=LATER)
OUTCOMES: list[Outcome] = [
    Succeeded(b'{"n":1}'),
    Retried(ready_at=LATER, error=ERROR),
    Failed(error=ERROR),
    Cancelled(reason="enough"),
    Snoozed(until=LATER),
    PARK,
]


@pytest.mark.parametrize("outcome", OUTCOMES, ids=lambda outcome: type(outcome).__name__)
@pytest.mark.parametrize("is_child", [False, True], ids=["plain", "child"])
def test_ack_stores_outcome(store: Storage, clock: SimClock, outcome: Outcome, is_child: bool) -> None:
    parent = add(store, clock, queue="parents")[0] if is_child else None
    [job] = add_running(store, clock, parent_id=parent)
    expected = apply_outcome(outcome, now=clock.advance(1), cancel_requested=False)

    assert ack_job(store, clock, job, outcome) == Applied(job.id, expected.state)

    after = store.get_job(job.id)
    assert after.state == expected.state
    assert after.attempt == 1 + expected.attempt_delta
    assert after.ready_at == (job.ready_at if expected.keep_ready_at else expected.ready_at)
    assert after.finished_at == expected.finished_at
    assert after.errors == ([] if expected.error is None else [expected.error])
    assert after.result == expected.result
    assert (after.await_scope, after.await_name) == (expected.await_scope, expected.await_name)
    assert (after.lease_until, after.leased_by) == (None, None)


def test_success_after_wait_timeout_clears_await_columns(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job, deadline=clock.now() + timedelta(seconds=5)))
    clock.advance(5)
    resumed = claim_one(store, clock, queue="running")
    assert resumed.await_name == "go"

    ack_job(store, clock, resumed)

    assert store.get_job(job.id).await_name is None


@pytest.mark.parametrize("outcome", OUTCOMES, ids=lambda outcome: type(outcome).__name__)
def test_stale_ack_changes_nothing(store: Storage, clock: SimClock, outcome: Outcome) -> None:
    [job] = add_running(store, clock)
    clock.advance(31)
    store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))
    claim_one(store, clock, queue="running")
    before = store.get_job(job.id)

    assert ack_job(store, clock, job, outcome) == Stale(job.id)

    assert store.get_job(job.id) == before


def test_resent_ack_is_stale_after_same_attempt_is_claimed_again(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job))
    store.put_signal(f"job:{job.id}", "go", 1, now=clock.now())
    resumed = claim_one(store, clock, queue="running")
    assert resumed.attempt == job.attempt

    assert ack_job(store, clock, job, make_awaiting(job)) == Stale(job.id)
    assert ack_job(store, clock, job, Succeeded(b"1")) == Stale(job.id)

    assert store.get_job(job.id).state == "running"


@pytest.mark.parametrize("outcome", OUTCOMES, ids=lambda outcome: type(outcome).__name__)
def test_ack_with_wrong_attempt_is_stale(store: Storage, clock: SimClock, outcome: Outcome) -> None:
    """Another SDK may reuse ``leased_by`` for every claim, so the attempt number must be checked too."""
    [job] = add_running(store, clock)
    earlier = Ack(lease=replace(Lease.from_job(job), attempt=0), outcome=outcome)
    assert store.ack(earlier, now=clock.now()) == Stale(job.id)
    assert store.get_job(job.id) == job


def test_ack_of_deleted_job_is_stale(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    first, second = add_running(store, clock, 2)
    connection.execute("DELETE FROM belay_jobs")
    assert ack_job(store, clock, first) == Stale(first.id)
    assert ack_job(store, clock, second, Snoozed(until=LATER)) == Stale(second.id)


@pytest.mark.parametrize("outcome", [OUTCOMES[1], OUTCOMES[4], PARK], ids=["retry", "snooze", "park"])
def test_cancel_request_overrides_non_terminal_outcome(
    store: Storage, clock: SimClock, outcome: Outcome
) -> None:
    [job] = add_running(store, clock)
    store.control(Cancel(reason="enough"), [job.id], now=clock.now())

    assert ack_job(store, clock, job, outcome) == Applied(job.id, "cancelled")

    after = store.get_job(job.id)
    assert after.finished_at == clock.now()
    assert after.errors[0]["reason"] == "enough"
    assert after.cancel_requested


def test_release_after_cancel_request_cancels_job_and_dependents(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock, workflow_id="w", wf_name="a")
    [held] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",))
    store.control(Cancel(reason="enough"), [job.id], now=clock.now())

    assert store.release([Lease.from_job(job)], now=clock.now()) == [Applied(job.id, "cancelled")]

    assert store.get_job(held).state == "cancelled"


def test_release_makes_job_ready_without_consuming_attempt(store: Storage, clock: SimClock) -> None:
    jobs = add_running(store, clock, 3)
    clock.advance(1)
    assert store.release([Lease.from_job(job) for job in jobs], now=clock.now()) == [
        Applied(job.id, "ready") for job in jobs
    ]
    assert [job.attempt for job in claim(store, clock, queue="running")] == [1, 1, 1]


@pytest.mark.parametrize("outcome", [Failed, lambda error: Retried(ready_at=LATER, error=error)])
def test_error_is_sanitized_and_truncated(
    store: Storage, clock: SimClock, outcome: Callable[..., Outcome]
) -> None:
    [job] = add_running(store, clock)
    entry = {"error": "a\0b\ud800", "traceback": "x" * 100_000 + "the end", "odd": {1: float("nan")}}

    ack_job(store, clock, job, outcome(error=entry))

    [stored] = store.get_job(job.id).errors
    assert stored["error"] == "a�b�"
    assert len(stored["traceback"].encode()) <= TRACEBACK_BYTES
    assert stored["traceback"].endswith("the end")


def test_cancel_reason_is_sanitized(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, Cancelled(reason="\0\ud800" * 9_000))
    assert store.get_job(job.id).errors[0]["reason"].startswith("��")


@pytest.mark.parametrize("outcome", [Failed, lambda error: Retried(ready_at=START, error=error)])
def test_error_list_is_capped(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], outcome: Callable[..., Outcome]
) -> None:
    [job_id] = add(store, clock, max_attempts=1000)
    expected: list[Any] = []
    for n in range(MAX_ENTRIES + 5):
        ack_job(store, clock, claim_one(store, clock), outcome(error={"n": n}))
        connection.execute("UPDATE belay_jobs SET state = 'ready'")
        expected = append_error_entry(expected, {"n": n})
    assert store.get_job(job_id).errors == expected
    assert len(expected) == MAX_ENTRIES


@pytest.mark.parametrize("errors", ['{"not": "a list"}', '"text"', "null", "7"])
@pytest.mark.parametrize("outcome", [Failed(error=ERROR), Retried(ready_at=START, error=ERROR)])
def test_ack_succeeds_when_errors_column_is_not_a_list(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], errors: str, outcome: Outcome
) -> None:
    [job] = add_running(store, clock)
    connection.execute("UPDATE belay_jobs SET errors = %s::jsonb", (errors,))
    assert isinstance(ack_job(store, clock, job, outcome), Applied)
    assert store.get_job(job.id).errors[-1] == ERROR


def test_group_shares_one_transaction_and_skips_stale_ack(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    first, stale, last = add_running(store, clock, 3)
    ack_job(store, clock, stale, Snoozed(until=clock.now()))

    results = store.ack_group([make_ack(job) for job in (first, stale, last)], now=clock.now())

    assert results == [Applied(first.id, "succeeded"), Stale(stale.id), Applied(last.id, "succeeded")]
    written = connection.execute("SELECT xmin::text FROM belay_jobs WHERE state = 'succeeded'").fetchall()
    assert len(written) == 2
    assert len(set(written)) == 1


def test_group_with_every_outcome(store: Storage, clock: SimClock) -> None:
    jobs = add_running(store, clock, 6)
    results = store.ack_group(
        [make_ack(job, outcome) for job, outcome in zip(jobs, OUTCOMES, strict=True)], now=clock.now()
    )
    expected = ["succeeded", "ready", "failed", "cancelled", "ready", "awaiting"]
    assert [result.state for result in results if isinstance(result, Applied)] == expected


def test_workflows_parents_and_parks_share_one_transaction(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    members = [add_running(store, clock, workflow_id=name, wf_name="a")[0] for name in "vw"]
    held = [
        add(store, clock, state="held", workflow_id=name, wf_name="b", wf_deps=("a",))[0] for name in "vw"
    ]
    parents = add_running(store, clock, 2)
    [child] = add_running(store, clock, parent_id=parents[0].id)
    acks = [make_ack(members[0]), make_ack(members[1], Failed(error=ERROR)), make_ack(child)]
    acks += [make_ack(parent, make_awaiting(parent, "$children")) for parent in parents]

    store.ack_group(acks, now=clock.now())

    assert get_states(store, held) == ["ready", "cancelled"]
    assert get_states(store, [parent.id for parent in parents]) == ["ready", "awaiting"]
    assert connection.execute("SELECT count(DISTINCT xmin::text) FROM belay_jobs").fetchone() == (1,)


def test_group_locks_a_limited_number_of_workflows_and_parents(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    new = [NewJob(kind="k", workflow_id=f"w{n}", parent_id=1000 + n) for n in range(MAX_GROUP + 3)]
    store.insert_jobs(new, now=clock.now())
    store.ack_group([make_ack(job) for job in claim(store, clock, len(new))], now=clock.now())
    sizes = connection.execute("SELECT count(*) FROM belay_jobs GROUP BY xmin::text ORDER BY 1").fetchall()
    assert sizes == [(3,), (MAX_GROUP,)]


def test_ack_is_stale_although_its_group_releases_the_job(store: Storage, clock: SimClock) -> None:
    [first] = add_running(store, clock, workflow_id="w", wf_name="a")
    [held] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",))
    stale = Ack(Lease(job_id=held, attempt=1, leased_by="gone", workflow_id="w"), Succeeded())
    results = store.ack_group([make_ack(first), stale], now=clock.now())
    assert results == [Applied(first.id, "succeeded"), Stale(held)]
    assert get_states(store, [held]) == ["ready"]


@pytest.mark.parametrize(
    "lock",
    [
        "SELECT pg_advisory_xact_lock(hashtext('belay_wf:w1'))",
        "SELECT pg_advisory_xact_lock(hashtext('belay_sig:job:1001'))",
        "SELECT FROM belay_jobs WHERE workflow_id = 'w1' FOR UPDATE",
    ],
    ids=["workflow", "parent", "row"],
)
@pytest.mark.usefixtures("short_lock_timeouts")
def test_held_lock_fails_only_its_own_acks_in_a_mixed_group(
    postgres_store: PostgresStore, behaviour_params: dict[str, str], clock: SimClock, lock: str
) -> None:
    store = postgres_store
    jobs = [add_running(store, clock, workflow_id=f"w{n % 3}", parent_id=1000 + n % 3)[0] for n in range(6)]
    with psycopg.connect(**behaviour_params) as blocker:
        blocker.execute(lock)
        with pytest.raises(AckGroupError) as caught:
            store.ack_group([make_ack(job) for job in jobs], now=clock.now())
    assert list(caught.value.failures) == [1, 4]
    assert all(isinstance(failure, Contended) for failure in caught.value.failures.values())
    assert get_states(store, [job.id for job in jobs]) == ["succeeded", "running", "succeeded"] * 2


@pytest.fixture
def poison(connection: psycopg.Connection[Any]) -> Any:
    """Make updates of running jobs of kind ``poison`` fail."""
    connection.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS"
        " $$BEGIN RAISE EXCEPTION 'poison'; END$$;"
        "CREATE TRIGGER refuse BEFORE UPDATE ON belay_jobs FOR EACH ROW"
        " WHEN (OLD.kind = 'poison' AND OLD.state = 'running') EXECUTE FUNCTION refuse()"
    )
    yield
    connection.execute("DROP TRIGGER refuse ON belay_jobs; DROP FUNCTION refuse()")


@pytest.mark.parametrize("outcome", [Succeeded(), Snoozed(until=LATER)], ids=["succeeded", "snoozed"])
def test_failed_group_is_retried_individually(
    store: Storage, clock: SimClock, poison: None, outcome: Outcome
) -> None:
    good = add_running(store, clock, 2)
    [bad] = add_running(store, clock, kind="poison", queue="p")

    with pytest.raises(AckGroupError) as caught:
        store.ack_group([make_ack(job, outcome) for job in (good[0], bad, good[1])], now=clock.now())

    first, failed, last = caught.value.results
    assert isinstance(first, Applied)
    assert failed is None
    assert isinstance(last, Applied)
    assert isinstance(caught.value.failures[1], StorageError)
    assert store.get_job(bad.id).state == "running"


def test_single_ack_raises_underlying_error(store: Storage, clock: SimClock, poison: None) -> None:
    [bad] = add_running(store, clock, kind="poison")
    with pytest.raises(StorageError, match="poison"):
        ack_job(store, clock, bad)


def test_large_group_returns_results_in_input_order(store: Storage, clock: SimClock) -> None:
    jobs = add_running(store, clock, 700)
    results = store.ack_group([make_ack(job) for job in reversed(jobs)], now=clock.now())
    assert results == [Applied(job.id, "succeeded") for job in reversed(jobs)]


def test_postgresql_stores_result_over_4_mib(postgres_store: Storage, clock: SimClock) -> None:
    row = Workbench(postgres_store, clock).run_once(lambda: "x" * 2**22)
    assert (row.state, len(row.result)) == ("succeeded", 2**22 + 2)


def test_journal_rejects_only_results_over_4_mib(journal_store: Storage, clock: SimClock) -> None:
    jobs = add_running(journal_store, clock, 3)
    acks = [
        make_ack(job, Succeeded(b'"%s"' % (b"x" * (size - 2))))
        for job, size in zip(jobs, (3, 2**22 + 1, 2**22), strict=True)
    ]
    with pytest.raises(AckGroupError) as caught:
        journal_store.ack_group(acks, now=clock.now())
    first, _, last = jobs
    assert caught.value.results == [Applied(first.id, "succeeded"), None, Applied(last.id, "succeeded")]
    assert [journal_store.get_job(job.id).state for job in jobs] == ["succeeded", "running", "succeeded"]


@pytest.mark.parametrize(
    ("outcome", "state"),
    [(Snoozed(until=LATER), "ready"), (Succeeded(), "succeeded")],
    ids=["snoozed", "succeeded"],
)
def test_duplicate_ack_in_group_is_stale(
    store: Storage, clock: SimClock, outcome: Outcome, state: State
) -> None:
    [job] = add_running(store, clock)
    [other] = add_running(store, clock)
    acks = [make_ack(job, outcome), make_ack(other), make_ack(job, outcome)]
    results = store.ack_group(acks, now=clock.now())
    assert results == [Applied(job.id, state), Applied(other.id, "succeeded"), Stale(job.id)]


def test_follow_up_is_inserted_unless_ack_is_stale(store: Storage, clock: SimClock) -> None:
    first, stale = add_running(store, clock, 2)
    ack_job(store, clock, stale, Snoozed(until=LATER))
    acks = [make_ack(job, Failed(error=ERROR), NewJob(kind="after")) for job in (first, stale)]

    store.ack_group(acks, now=clock.now())

    assert len(store.list_jobs(JobFilter(kind="after"), limit=10)) == 1


def test_invalid_follow_up_rolls_back_ack(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    with pytest.raises(StorageError):
        store.ack(make_ack(job, Failed(error=ERROR), NewJob(kind="nul\0")), now=clock.now())
    assert get_states(store, [job.id]) == ["running"]


@pytest.mark.parametrize("queue", ["plain", "grouped"])
def test_result_notification_requires_waiter(
    store: Storage, clock: SimClock, read_notifications: Callable[[], list[str]], queue: str
) -> None:
    parent = add(store, clock, queue="parents")[0] if queue == "grouped" else None
    waited, other = add_running(store, clock, 2, parent_id=parent)
    store.register_waiter(waited.id, until=LATER, now=clock.now())
    read_notifications()

    store.ack_group([make_ack(waited), make_ack(other)], now=clock.now())

    for_parent = ['{"t":"p","q":"$signal"}'] if parent else []
    assert read_notifications() == [f'{{"t":"r","id":{waited.id}}}', *for_parent]


def test_snooze_notifies_queue_only_if_job_is_due(
    store: Storage, clock: SimClock, read_notifications: Callable[[], list[str]]
) -> None:
    now_job, later_job = add_running(store, clock, 2)
    clock.advance(1)
    read_notifications()
    ack_job(store, clock, later_job, Snoozed(until=clock.now() + timedelta(seconds=1)))
    assert read_notifications() == []
    ack_job(store, clock, now_job, Snoozed(until=clock.now()))
    assert read_notifications() == ['{"t":"p","q":"running"}']


def test_locked_row_does_not_block_other_successful_acks(
    make_postgres_store: Callable[..., PostgresStore], behaviour_params: dict[str, str], clock: SimClock
) -> None:
    store = make_postgres_store()
    jobs = add_running(store, clock, 20)
    with psycopg.connect(**behaviour_params) as blocker:
        blocker.execute("SELECT FROM belay_jobs WHERE id = %s FOR UPDATE", [jobs[10].id])
        with pytest.raises(AckGroupError) as caught:
            store.ack_group([make_ack(job) for job in jobs], now=clock.now())
    assert list(caught.value.failures) == [10]
    assert isinstance(caught.value.failures[10], Contended)
    assert [job.id for job in jobs if store.get_job(job.id).state == "running"] == [jobs[10].id]
    assert store.ack(make_ack(jobs[10]), now=clock.now()) == Applied(jobs[10].id, "succeeded")


@pytest.mark.parametrize("fields", [{}, {"workflow_id": "w", "wf_name": "a"}], ids=["alone", "member"])
@pytest.mark.usefixtures("short_lock_timeouts")
def test_locked_row_does_not_block_other_snoozes(
    make_postgres_store: Callable[..., PostgresStore],
    behaviour_params: dict[str, str],
    clock: SimClock,
    fields: dict[str, Any],
) -> None:
    """One thread writes all acks of a process, so it must not wait long for a single row."""
    store = make_postgres_store()
    [held] = add_running(store, clock, queue="held", **fields)
    others = add_running(store, clock, 3)
    acks = [make_ack(job, Snoozed(until=clock.now())) for job in (held, *others)]
    with psycopg.connect(**behaviour_params) as blocker:
        blocker.execute("SELECT FROM belay_jobs WHERE id = %s FOR UPDATE", [held.id])
        with pytest.raises(AckGroupError) as caught:
            store.ack_group(acks, now=clock.now())
    assert list(caught.value.failures) == [0]
    assert isinstance(caught.value.failures[0], Contended)
    assert store.ack(acks[0], now=clock.now()) == Applied(held.id, "ready")


@pytest.mark.parametrize(
    ("lock", "fields"),
    [("belay_wf:w", {"workflow_id": "w", "wf_name": "a"}), ("belay_sig:job:7", {"parent_id": 7})],
)
@pytest.mark.usefixtures("short_lock_timeouts")
def test_held_advisory_lock_does_not_block_unrelated_acks(
    make_postgres_store: Callable[..., PostgresStore],
    behaviour_params: dict[str, str],
    clock: SimClock,
    lock: str,
    fields: dict[str, Any],
) -> None:
    """A worker can be suspended while it holds the lock on a workflow or parent job."""
    store = make_postgres_store()
    [member] = add_running(store, clock, queue="members", **fields)
    others = add_running(store, clock, 3)
    acks = [make_ack(job) for job in (member, *others)]
    with psycopg.connect(**behaviour_params) as blocker:
        blocker.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [lock])
        with pytest.raises(AckGroupError) as caught:
            store.ack_group(acks, now=clock.now())
    assert list(caught.value.failures) == [0]
    assert isinstance(caught.value.failures[0], Contended)
    assert store.ack(acks[0], now=clock.now()) == Applied(member.id, "succeeded")


@pytest.mark.parametrize(
    ("lock", "fields"),
    [("belay_wf:w", {"workflow_id": "w", "wf_name": "a"}), ("belay_sig:job:7", {"parent_id": 7})],
)
@pytest.mark.usefixtures("short_lock_timeouts")
def test_group_waits_for_shared_lock_only_once(
    make_postgres_store: Callable[..., PostgresStore],
    behaviour_params: dict[str, str],
    clock: SimClock,
    monkeypatch: pytest.MonkeyPatch,
    lock: str,
    fields: dict[str, Any],
) -> None:
    """Retrying the acks individually would wait for the same lock once per job."""
    store = make_postgres_store()
    members, others = add_running(store, clock, 20, queue="members", **fields), add_running(store, clock, 3)
    transactions: list[object] = []
    transaction = PoolSession.transaction
    monkeypatch.setattr(
        PoolSession, "transaction", lambda self: transactions.append(self) or transaction(self)
    )
    with psycopg.connect(**behaviour_params) as blocker:
        blocker.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [lock])
        with pytest.raises(AckGroupError) as caught:
            store.ack_group([make_ack(job) for job in (*members, *others)], now=clock.now())
        clock.advance(LEASE_TTL)
        assert store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0)) == []
    assert list(caught.value.failures) == list(range(20))
    assert len(transactions) == 2
    assert len(store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))) == 20


@pytest.mark.merge
def test_locked_rows_share_one_lock_timeout(
    make_postgres_store: Callable[..., PostgresStore], behaviour_params: dict[str, str], clock: SimClock
) -> None:
    store = make_postgres_store()
    held, others = add_running(store, clock, 12, queue="held"), add_running(store, clock, 3)
    acks = [make_ack(job, Snoozed(until=clock.now())) for job in (*held, *others)]
    with psycopg.connect(**behaviour_params) as blocker:
        blocker.execute("SELECT FROM belay_jobs WHERE queue = 'held' FOR UPDATE")
        with (
            mock.patch("django_belay.storage.postgres.acks.apply_transition", wraps=apply_transition) as spy,
            pytest.raises(AckGroupError) as caught,
        ):
            store.ack_group(acks, now=clock.now())
    assert list(caught.value.failures) == list(range(12))
    first, *retries = [call.kwargs["wait_ms"] for call in spy.call_args_list]
    assert first <= MAX_WAIT_MS
    assert retries == [MIN_WAIT_MS] * len(acks)


@pytest.mark.parametrize("outcome", OUTCOMES, ids=lambda outcome: type(outcome).__name__)
def test_foreign_key_lock_does_not_block_ack(
    make_postgres_store: Callable[..., PostgresStore],
    behaviour_params: dict[str, str],
    clock: SimClock,
    outcome: Outcome,
) -> None:
    """A foreign key check holds ``FOR KEY SHARE`` on the referenced row until its transaction ends."""
    store = make_postgres_store()
    [parent] = add_running(store, clock)
    [job] = add_running(store, clock, parent_id=parent.id)
    with psycopg.connect(**behaviour_params) as referring:  # type: ignore[arg-type]
        referring.execute("SELECT FROM belay_jobs FOR KEY SHARE")
        assert isinstance(store.ack(make_ack(job, outcome), now=clock.now()), Applied)


def test_ack_accepts_a_subclass_of_datetime(store: Storage, clock: SimClock) -> None:
    class FrozenDatetime(datetime):
        pass

    [job] = add_running(store, clock)
    ack_job(store, clock, job, Retried(ready_at=FrozenDatetime(2040, 1, 1, tzinfo=UTC), error={}))
    assert store.get_job(job.id).ready_at == datetime(2040, 1, 1, tzinfo=UTC)
