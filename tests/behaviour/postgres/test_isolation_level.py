"""Single-statement operations on a database whose default isolation level is REPEATABLE READ."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest

from django_belay.contract.actions import Freeze, Move
from django_belay.storage.base import NewStep, Storage
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import wait_until_blocked
from tests.behaviour.operations import add, add_running

Connection = psycopg.Connection[Any]


@pytest.fixture
def repeatable_read_store(behaviour_params: dict[str, str], empty_tables: None) -> Iterator[PostgresStore]:
    level = r"-c default_transaction_isolation=repeatable\ read"
    session = PoolSession({**behaviour_params, "options": level}, PoolOptions(size=2))
    yield PostgresStore(session)
    session.close()


@pytest.mark.parametrize("operation", ["move", "freeze", "step", "insert"])
def test_operation_succeeds_if_row_changes_during_lock_wait(
    repeatable_read_store: PostgresStore,
    clock: SimClock,
    connection: Connection,
    operation: str,
) -> None:
    change, run_operation = _prepare_conflict(repeatable_read_store, clock, operation)
    results: list[object] = []

    def body() -> None:
        try:
            results.append(run_operation())
        except Exception as error:
            results.append(error)

    thread = threading.Thread(target=body)
    with connection.transaction():
        connection.execute(change)
        thread.start()
        wait_until_blocked(connection, thread)
    thread.join()
    assert not isinstance(results[0], Exception), results


def _prepare_conflict(store: Storage, clock: SimClock, name: str) -> tuple[str, Callable[[], object]]:
    """Return SQL for a concurrent transaction, and a storage operation that the SQL blocks."""
    now = clock.now()
    if name == "step":
        [job] = add_running(store, clock)
        change = f"UPDATE belay_jobs SET meta = '[1]' WHERE id = {job.id}"
        step = NewStep(name="s", value=b"1", usd_micros=1)
        return change, lambda: store.put_step(job.id, step, now=now)
    [job_id] = add(store, clock, unique_key="k", unique_mode="incomplete")
    if name == "insert":
        change = "INSERT INTO belay_jobs (kind, queue, unique_key, unique_mode, inserted_at) "
        change += "VALUES ('k', 'q', 'other', 'always', 'epoch')"
        return change, lambda: add(store, clock, unique_key="other", unique_mode="always")
    change = f"UPDATE belay_jobs SET priority = 5 WHERE id = {job_id}"
    if name == "freeze":
        return change, lambda: store.control(Freeze(), [job_id], now=now)[0]
    return change, lambda: store.control(Move(queue="mail"), [job_id], now=now)[0]
