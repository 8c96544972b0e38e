"""The hooks that manage threads and connections around each job."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections

from django_belay.db.job_connections import JobConnections
from django_belay.management.processes.hooks import OwnSyncThread

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]


@pytest.fixture
def job_connections(monkeypatch: pytest.MonkeyPatch) -> JobConnections:
    """Return a manager that leaves the connections of other tests unchanged."""
    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as thread:
        patch.setattr(connections, "create_connection", connections.create_connection)
        return thread.submit(JobConnections, processes=1, logs_budget=False).result()


def test_async_job_gets_its_own_thread_at_its_first_sync_call(job_connections: JobConnections) -> None:
    async def without_calls() -> None:
        async with OwnSyncThread(job_connections):
            pass

    async def with_calls() -> set[threading.Thread]:
        async with OwnSyncThread(job_connections):
            return {await sync_to_async(threading.current_thread)() for _ in range(2)}

    with pytest.raises(StopIteration):  # It finishes without suspending.
        without_calls().send(None)
    [first], [second] = asyncio.run(with_calls()), asyncio.run(with_calls())
    assert first is not second


def test_next_job_closes_a_connection_that_was_not_released(job_connections: JobConnections) -> None:
    def run_two_jobs() -> object:
        job_connections.before_job()
        connection.ensure_connection()
        job_connections.before_job()
        return connection.connection

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(run_two_jobs).result() is None
