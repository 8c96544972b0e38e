"""Operations take the contract's advisory locks before they lock any job row (§7, §8.1).

Other SDKs take the same locks. Each test holds a lock and checks that the operation waits for it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.actions import Cancel, Freeze, Retry, Unfreeze
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Failed, Snoozed
from django_belay.storage.base import Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import wait_until_blocked
from tests.behaviour.operations import (
    LEASE_TTL,
    ack_job,
    add,
    add_running,
    claim_one,
    get_states,
    make_ack,
    make_awaiting,
)

LockCheck = Callable[..., None]
Connection = psycopg.Connection[Any]

pytestmark = pytest.mark.usefixtures("long_lock_timeouts")


@pytest.fixture
def assert_waits_for(connection: Connection, behaviour_params: dict[str, str]) -> Iterator[LockCheck]:
    """A function that asserts that an operation waits for an advisory lock without holding any job row.

    The SQL in ``holder_sql`` runs in the transaction that holds the lock. ``while_blocked`` is called just
    before the lock is released.
    """
    with psycopg.connect(**behaviour_params, autocommit=True) as other:

        def hold(
            lock: str,
            operation: Callable[[], object],
            *,
            holder_sql: str | None = None,
            while_blocked: Callable[[], object] | None = None,
        ) -> None:
            errors: list[BaseException] = []

            def body() -> None:
                try:
                    operation()
                except BaseException as error:
                    errors.append(error)

            thread = threading.Thread(target=body)
            with connection.transaction():
                connection.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", (lock,))
                if holder_sql is not None:
                    connection.execute(holder_sql)
                thread.start()
                wait_until_blocked(other, thread)
                other.execute("SELECT 1 FROM belay_jobs ORDER BY id FOR UPDATE NOWAIT")
                if while_blocked is not None:
                    while_blocked()
            thread.join()
            assert errors == []

        yield hold


@pytest.mark.parametrize("scope", ["custom", "job", "workflow"])
def test_park_locks_every_read_scope_and_sees_new_signal(
    store: Storage, clock: SimClock, assert_waits_for: LockCheck, scope: str
) -> None:
    [job] = add_running(store, clock, workflow_id="w", wf_name="a")
    name = {"custom": "custom", "job": f"job:{job.id}", "workflow": "wf:w"}[scope]
    assert_waits_for(
        f"belay_sig:{name}",
        lambda: ack_job(store, clock, job, make_awaiting(job, scope="custom")),
        holder_sql=f"INSERT INTO belay_signals (scope, name) VALUES ('{name}', 'go')",
    )
    assert get_states(store, [job.id]) == ["ready"]


@pytest.mark.parametrize("operation", ["put_signal", "wake_awaiting", "resettle_signals", "unfreeze"])
def test_signal_delivery_locks_scope(
    store: Storage, clock: SimClock, assert_waits_for: LockCheck, operation: str
) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job))
    scope = f"job:{job.id}"
    if operation == "unfreeze":
        store.control(Freeze(), [job.id], now=clock.now())
    if operation != "put_signal":
        store.write_signal(scope, "go", 1, now=clock.now())
    calls: dict[str, Callable[[], object]] = {
        "put_signal": lambda: store.put_signal(scope, "go", 1, now=clock.now()),
        "wake_awaiting": lambda: store.wake_awaiting(scope, "go", now=clock.now()),
        "resettle_signals": lambda: store.resettle_signals(now=clock.now()),
        "unfreeze": lambda: store.control(Unfreeze(), [job.id], now=clock.now())[0],
    }
    assert_waits_for(f"belay_sig:{scope}", calls[operation])
    assert get_states(store, [job.id]) == ["ready"]


def test_resettle_parents_locks_parent_scope(
    store: Storage, clock: SimClock, assert_waits_for: LockCheck, connection: Connection
) -> None:
    [parent] = add_running(store, clock)
    ack_job(store, clock, parent, make_awaiting(parent, "$children"))
    add(store, clock, parent_id=parent.id)
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE parent_id = %s", (parent.id,))
    assert_waits_for(f"belay_sig:job:{parent.id}", lambda: store.resettle_parents(now=clock.now()))
    assert get_states(store, [parent.id]) == ["ready"]


@pytest.mark.parametrize("lock", ["belay_wf:w", "belay_sig:job:{parent}", "belay_sig:job:777"])
@pytest.mark.parametrize("operation", ["ack", "retried", "cancel", "tree", "reclaim"])
def test_finishing_member_locks_workflow_and_affected_parents(
    store: Storage, clock: SimClock, assert_waits_for: LockCheck, operation: str, lock: str
) -> None:
    """Job 777 is the parent of a dependent member that is cancelled as a result."""
    [parent] = add_running(store, clock, queue="parents")
    ack_job(store, clock, parent, make_awaiting(parent, "$children"))
    fields: dict[str, Any] = {"workflow_id": "w", "wf_name": "a", "parent_id": parent.id, "max_attempts": 1}
    [job_id] = add(store, clock, **fields)
    [doomed] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",), parent_id=777)
    job = None if operation in ("cancel", "tree") else claim_one(store, clock)
    if operation == "retried":  # The cancel request makes a non-terminal outcome finish the job.
        store.control(Cancel(reason="enough"), [job_id], now=clock.now())
    if operation == "reclaim":
        clock.advance(LEASE_TTL)

    def finish() -> None:
        if operation == "reclaim":
            store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))
        elif operation == "cancel":
            store.control(Cancel(reason="enough"), [job_id], now=clock.now())
        elif operation == "tree":
            store.control(Cancel(reason="enough", tree=True), [4711], now=clock.now())
            store.control(Cancel(reason="enough", tree=True), [parent.id], now=clock.now())
        else:
            assert job is not None
            ack_job(store, clock, job, Failed(error={}) if operation == "ack" else Snoozed(until=clock.now()))

    assert_waits_for(lock.format(parent=parent.id), finish)

    assert get_states(store, [job_id, doomed]) == [
        "failed" if operation in ("ack", "reclaim") else "cancelled",
        "cancelled",
    ]
    assert store.get_job(parent.id).state == ("cancelled" if operation == "tree" else "ready")
    assert store.find_signal(["job:777"], "$children") is not None


@pytest.mark.parametrize("operation", ["ack", "cancel", "reclaim"])
def test_workflow_is_locked_before_signal_scope(
    store: Storage, clock: SimClock, assert_waits_for: LockCheck, connection: Connection, operation: str
) -> None:
    [job] = add_running(store, clock, workflow_id="w", wf_name="a", parent_id=777, max_attempts=1)
    [ready] = add(store, clock, workflow_id="w", wf_name="b", parent_id=777)
    now = clock.advance(LEASE_TTL)
    calls: dict[str, Callable[[], object]] = {
        "ack": lambda: ack_job(store, clock, job),
        "cancel": lambda: store.control(Cancel(reason="enough"), [ready], now=now),
        "reclaim": lambda: store.reclaim_expired(now=now, backoff=lambda _: timedelta(0)),
    }
    try_scope = "SELECT pg_try_advisory_xact_lock(hashtext('belay_sig:job:777'))"
    scope_was_free: list[object] = []
    assert_waits_for(
        "belay_wf:w",
        calls[operation],
        while_blocked=lambda: scope_was_free.extend(connection.execute(try_scope)),
    )
    assert scope_was_free == [(True,)]
    assert store.find_signal(["job:777"], "$children") is not None


def test_reclaim_rechecks_lease_after_locking(
    store: Storage, clock: SimClock, assert_waits_for: LockCheck
) -> None:
    [job] = add_running(store, clock, parent_id=777)
    clock.advance(LEASE_TTL)
    assert_waits_for(
        "belay_sig:job:777",
        lambda: store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0)),
        while_blocked=lambda: store.renew_leases([Lease.from_job(job)], until=clock.now() + LEASE_TTL),
    )
    assert store.get_run_status(job.id).is_held_by(Lease.from_job(job))


def test_retry_locks_workflow(store: Storage, clock: SimClock, assert_waits_for: LockCheck) -> None:
    [job] = add_running(store, clock, workflow_id="w", wf_name="a")
    ack_job(store, clock, job, Failed(error={}))
    assert_waits_for("belay_wf:w", lambda: store.control(Retry(), [job.id], now=clock.now())[0])
    assert get_states(store, [job.id]) == ["ready"]


def test_resettle_workflows_locks_workflow(
    store: Storage, clock: SimClock, assert_waits_for: LockCheck, connection: Connection
) -> None:
    [first] = add(store, clock, workflow_id="w", wf_name="a")
    [second] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",))
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE id = %s", (first,))
    assert_waits_for("belay_wf:w", lambda: store.resettle_workflows(now=clock.now()))
    assert get_states(store, [second]) == ["ready"]


@pytest.mark.parametrize(
    "operation", ["snoozed", "children", "put_signal", "wake_awaiting", "member", "tree"]
)
def test_rows_are_locked_in_id_order(
    store: Storage,
    clock: SimClock,
    connection: Connection,
    behaviour_params: dict[str, str],
    operation: str,
) -> None:
    """While the row with the lowest ID is locked, the operation must not lock any other row."""
    first, run_operation = _prepare_operation(store, clock, operation)
    thread = threading.Thread(target=run_operation)
    with psycopg.connect(**behaviour_params, autocommit=True) as other:
        with connection.transaction():
            connection.execute("SELECT 1 FROM belay_jobs WHERE id = %s FOR UPDATE", (first,))
            thread.start()
            wait_until_blocked(other, thread)
            # NOWAIT raises an error if any of these rows is locked.
            other.execute("SELECT 1 FROM belay_jobs WHERE id > %s FOR UPDATE NOWAIT", (first,))
        thread.join()


def _prepare_operation(store: Storage, clock: SimClock, operation: str) -> tuple[int, Callable[[], object]]:
    """Create jobs, and return the lowest affected ID and an operation that starts from a higher ID."""
    now = clock.now()
    if operation == "snoozed":
        jobs = add_running(store, clock, 30)
        acks = [make_ack(job, Snoozed(until=now)) for job in reversed(jobs)]
        return jobs[0].id, lambda: store.ack_group(acks, now=now)
    if operation == "children":  # The parent to wake has the lowest ID.
        [parent] = add_running(store, clock)
        ack_job(store, clock, parent, make_awaiting(parent, "$children"))
        children = add_running(store, clock, 3, parent_id=parent.id)
        return parent.id, lambda: store.ack_group([make_ack(child) for child in reversed(children)], now=now)
    if operation == "member":  # The dependent to cancel has the lowest ID.
        [held] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",))
        [job] = add_running(store, clock, workflow_id="w", wf_name="a")
        return held, lambda: ack_job(store, clock, job, Failed(error={}))
    if operation == "tree":
        [root] = add(store, clock)
        children = add(store, clock, 3, parent_id=root)
        for child in children:
            add(store, clock, parent_id=child)
        store.control(Cancel(reason="enough"), [root], now=now)
        return children[0], lambda: store.control(Cancel(reason="enough", tree=True), [root], now=now)
    jobs = add_running(store, clock, 5)
    for job in reversed(jobs):
        ack_job(store, clock, job, make_awaiting(job, scope="s"))
    store.write_signal("s", "go", 1, now=now)
    if operation == "put_signal":
        return jobs[0].id, lambda: store.put_signal("s", "go", 1, now=now)
    return jobs[0].id, lambda: store.wake_awaiting("s", "go", now=now)


def test_settlement_rechecks_rows_after_locking(
    store: Storage, clock: SimClock, connection: Connection, behaviour_params: dict[str, str]
) -> None:
    """Another worker takes over one job after the ack has read its row but before it is locked."""
    first, second = add_running(store, clock, 2, workflow_id="w", wf_name="a")
    connection.execute("UPDATE belay_jobs SET wf_name = 'b' WHERE id = %s", (second.id,))
    [dependent] = add(store, clock, state="held", workflow_id="w", wf_name="c", wf_deps=("a", "b"))
    acks = [make_ack(first), make_ack(second)]
    thread = threading.Thread(target=lambda: store.ack_group(acks, now=clock.now()))
    with psycopg.connect(**behaviour_params, autocommit=True) as other:
        with connection.transaction():
            connection.execute("UPDATE belay_jobs SET leased_by = 'other' WHERE id = %s", (second.id,))
            thread.start()
            wait_until_blocked(other, thread)
        thread.join()
    assert get_states(store, [first.id, second.id, dependent]) == ["succeeded", "running", "held"]
