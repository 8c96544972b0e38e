"""The hooks that manage threads and connections around each job."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, connections, transaction
from django.test import override_settings

from django_belay.db.job_connections import JobConnections
from django_belay.db.job_connections.budget import ConnectionBudget
from django_belay.db.job_connections.pool import Pool
from django_belay.management.processes.hooks import OwnSyncThread

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres, pytest.mark.merge]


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


def run_jobs(job_connections: JobConnections, function: Callable[[], Any]) -> list[Any]:
    """Call a function in the threads of 20 consecutive async jobs."""

    async def job() -> Any:
        async with OwnSyncThread(job_connections):
            return await sync_to_async(function)()

    return [asyncio.run(job()) for _ in range(20)]


def test_async_jobs_share_neither_threads_nor_connection_objects(job_connections: JobConnections) -> None:
    def leave_state() -> threading.Thread:
        assert not hasattr(connection, "tenant")
        assert connection.connection is None
        assert transaction.get_autocommit()
        connection.tenant = "acme"
        transaction.set_autocommit(False)
        return threading.current_thread()

    assert len(set(run_jobs(job_connections, leave_state))) == 20


def test_connection_of_a_removed_alias_does_not_reach_the_next_async_job(
    job_connections: JobConnections, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = connections.create_connection
    monkeypatch.setattr(connections, "create_connection", lambda alias: job_connections._bind(create(alias)))

    def use_alias() -> object:
        connections.settings["tenant"] = {**connections.settings["default"]}
        try:
            return connections["tenant"]
        finally:
            del connections.settings["tenant"]

    assert len(set(run_jobs(job_connections, use_alias))) == 20


def test_thread_gets_a_connection_after_the_settings_were_overridden(
    job_connections: JobConnections, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading the new settings needs the thread's connection, so creating that must not read them."""
    create = connections.create_connection
    monkeypatch.setattr(connections, "create_connection", lambda alias: job_connections._bind(create(alias)))
    with override_settings(BELAY={}), ThreadPoolExecutor(1) as thread:
        assert thread.submit(lambda: connection.vendor).result() == "postgresql"


@pytest.mark.first_case
@pytest.mark.parametrize("place", ["local", "attribute", "dictionary", "weak dictionary"])
def test_async_job_does_not_see_the_thread_state_of_earlier_jobs(
    job_connections: JobConnections, place: str
) -> None:
    local, by_thread = threading.local(), {} if place == "dictionary" else WeakKeyDictionary()

    def swap_user() -> object:
        if place.endswith("dictionary"):
            state = by_thread.setdefault(threading.current_thread(), {})
        else:
            state = vars(local if place == "local" else threading.current_thread())
        earlier, state["user"] = state.get("user"), "alice"
        return earlier

    assert set(run_jobs(job_connections, swap_user)) == {None}


def test_async_job_waits_for_its_running_call_and_skips_cancelled_ones(
    job_connections: JobConnections,
) -> None:
    started, resume, calls = threading.Event(), threading.Event(), []

    def block() -> None:
        started.set()
        resume.wait(10)
        calls.append("running")

    async def job() -> None:
        async with OwnSyncThread(job_connections):
            tasks = [asyncio.create_task(sync_to_async(call)()) for call in (block, calls.clear)]
            await asyncio.to_thread(started.wait, 10)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            asyncio.get_running_loop().call_soon(resume.set)
        assert calls == ["running"]

    asyncio.run(job())


def test_failure_to_prepare_a_thread_is_logged_and_the_call_still_runs(
    job_connections: JobConnections, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(job_connections, "before_job", lambda: 1 / 0)
    assert run_jobs(job_connections, lambda: "called") == ["called"] * 20
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [ZeroDivisionError] * 20


def test_stop_iteration_in_a_sync_call_does_not_hang_the_job(job_connections: JobConnections) -> None:
    with pytest.raises(RuntimeError, match="StopIteration"):
        run_jobs(job_connections, lambda: next(iter(())))


def test_call_fails_without_running_if_no_thread_can_be_started(
    job_connections: JobConnections, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    async def job() -> None:
        async with OwnSyncThread(job_connections):
            with monkeypatch.context() as patch:
                patch.setattr(threading.Thread, "start", refuse)
                with pytest.raises(RuntimeError, match="can't start"):
                    await sync_to_async(calls.append)("refused")
            await sync_to_async(calls.append)("accepted")

    calls: list[str] = []
    asyncio.run(job())
    assert calls == ["accepted"]


@pytest.mark.parametrize(("reset_s", "expected"), [(0.0, -1), (60.0, 0)])
def test_job_takes_the_newest_session_that_was_reset_or_else_the_oldest(
    monkeypatch: pytest.MonkeyPatch, reset_s: float, expected: int
) -> None:
    monkeypatch.setattr("django_belay.db.job_connections.pool.RESET_S", reset_s)
    pool = Pool(
        ConnectionBudget("default", shares=1, configured=3, pool_size=None, logs=False), expects_writes=True
    )
    params = connection.get_connection_params()
    sessions = [pool.get(params) for _ in range(3)]
    try:
        assert all(pool.put(session, "UTC") for session in sessions)
        assert pool.get(params) is sessions[expected]
    finally:
        pool._closer.stop()
        for session in sessions:
            session.connection.close()
        pool._idle.clear()


@pytest.mark.skipif(sys.platform != "linux", reason="psycopg can trace a connection only on Linux.")
def test_job_that_reads_and_saves_a_row_adds_two_statements(
    job_connections: JobConnections, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("django_belay.db.job_connections.pool.IDLE_S", 600)
    create = connections.create_connection
    monkeypatch.setattr(connections, "create_connection", lambda alias: job_connections._bind(create(alias)))
    Group.objects.create(name="row")

    def run_job() -> Any:
        job_connections.before_job()
        Group.objects.get().save()
        pgconn = connection.connection.pgconn
        job_connections.after_job()
        return pgconn

    with ThreadPoolExecutor(1) as thread, (tmp_path / "trace").open("w") as trace:
        pgconn = thread.submit(run_job).result()
        pool = job_connections._pools["default"]
        try:
            pgconn.trace(trace.fileno())
            assert all(thread.submit(run_job).result() is pgconn for _ in range(5))
            pgconn.untrace()
        finally:
            pool._closer.stop()
            pool._close_idle(0.0)
    messages = (tmp_path / "trace").read_text()
    assert (messages.count("\tQuery\t"), messages.count("\tCommandComplete\t")) == (5 * 3, 5 * 4)


def test_next_job_closes_a_connection_that_was_not_released(job_connections: JobConnections) -> None:
    def run_two_jobs() -> object:
        job_connections.before_job()
        connection.ensure_connection()
        job_connections.before_job()
        return connection.connection

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(run_two_jobs).result() is None
