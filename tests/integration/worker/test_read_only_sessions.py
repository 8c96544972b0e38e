"""Jobs do not inherit a session that was opened while the database was read-only."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest
from django.db import connection, connections

from django_belay import conf
from django_belay.db.job_connections import JobConnections
from django_belay.testing.postgres import PostgresServer

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres, pytest.mark.merge]

#: Runs a job, and returns the process ID of its session and whether that is read-only.
Job = Callable[[], tuple[int, bool]]
SETUPS = {
    "job thread": {},
    "Django's pool": {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}},
    "other thread": {"CONN_MAX_AGE": None, "is_job_thread": False},
}


@pytest.fixture
def set_read_only(postgres_server: PostgresServer) -> Iterator[Callable[[bool], None]]:
    name = connection.settings_dict["NAME"]
    with psycopg.connect(**postgres_server.parameters, autocommit=True) as admin:

        def change(is_read_only: bool) -> None:
            action = (
                "SET default_transaction_read_only = on"
                if is_read_only
                else "RESET default_transaction_read_only"
            )
            admin.execute(f'ALTER DATABASE "{name}" {action}'.encode())

        yield change
        change(False)


@pytest.fixture
def make_job(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Job]]:
    conf.get()  # A worker reads its settings before it manages connections.
    with ExitStack() as stack:
        thread = stack.enter_context(ThreadPoolExecutor(1))

        def make(*, holds_jobs: bool, is_job_thread: bool = True, **settings: Any) -> Job:
            monkeypatch.setattr("django_belay.db.job_connections._holds_jobs", lambda *_: holds_jobs)
            monkeypatch.setitem(connections.settings, "default", {**connection.settings_dict, **settings})
            monkeypatch.setattr(connections, "create_connection", connections.create_connection)
            manager = thread.submit(JobConnections, processes=1, logs_budget=False).result()

            def job() -> tuple[int, bool]:
                if is_job_thread:
                    manager.before_job()
                with connection.cursor() as cursor:
                    cursor.execute("SELECT pg_backend_pid(), current_setting('transaction_read_only')::bool")
                    row = cursor.fetchone()
                manager.after_job()
                return row

            def close() -> None:
                connection.close()
                connection.close_pool()
                manager._pools["default"]._close_idle(0.0)

            stack.callback(lambda: thread.submit(close).result())
            return lambda: thread.submit(job).result()

        yield make


@pytest.mark.parametrize("setup", SETUPS)
def test_session_is_writable_once_the_database_is(make_job, set_read_only, setup: str) -> None:
    job = make_job(holds_jobs=True, **SETUPS[setup])
    set_read_only(True)
    assert job()[1]
    set_read_only(False)
    pid, is_read_only = job()
    assert not is_read_only
    assert job() == (pid, False)


@pytest.mark.parametrize("setup", ["job thread", "Django's pool"])
def test_other_database_reuses_its_session_while_it_is_read_only(make_job, set_read_only, setup: str) -> None:
    job = make_job(holds_jobs=False, **SETUPS[setup])
    set_read_only(True)
    pid, _ = job()
    assert job() == (pid, True)
    set_read_only(False)
    assert not job()[1]


@pytest.mark.parametrize("setup", SETUPS)
def test_read_only_alias_reuses_its_session(make_job, setup: str) -> None:
    options = {**SETUPS[setup].get("OPTIONS", {}), "options": "-c default_transaction_read_only=on"}
    job = make_job(holds_jobs=False, **{**SETUPS[setup], "OPTIONS": options})
    pid, _ = job()
    assert job() == (pid, True)


@pytest.mark.parametrize("setup", SETUPS)
def test_alias_that_only_its_options_make_read_only_reuses_its_session(
    make_job, monkeypatch, settings, setup: str
) -> None:
    monkeypatch.setitem(connections.settings, "primary", connection.settings_dict)
    settings.BELAY = {"STORAGE": {"OPTIONS": {"database": "primary"}}}
    conf.get()
    options = {**SETUPS[setup].get("OPTIONS", {}), "options": "-c default_transaction_read_only=on"}
    job = make_job(holds_jobs=True, **{**SETUPS[setup], "OPTIONS": options})
    pid, _ = job()
    assert job() == (pid, True)
