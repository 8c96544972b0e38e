"""Threads that outlive jobs, such as that of ``sync_to_async()``, recover from the loss of their connections."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from unittest import mock

import pytest
from asgiref.sync import SyncToAsync, sync_to_async
from django.db import Error, connection, connections, transaction

from django_belay import conf
from django_belay.db.job_connections import JobConnections
from django_belay.engine.run import Run, current_run
from django_belay.registry import registry
from tests.app import jobs
from tests.integration import manual_worker

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres, pytest.mark.merge]


@pytest.fixture(params=[{}, {"pool": {"min_size": 1, "max_size": 1}}], ids=["direct", "pool"], autouse=True)
def job_connections(request, monkeypatch):
    conf.get()  # A worker reads its settings before it manages connections.
    monkeypatch.setitem(
        connections.settings, "default", {**connection.settings_dict, "OPTIONS": request.param}
    )
    monkeypatch.setattr(connections, "create_connection", connections.create_connection)
    with ThreadPoolExecutor(1) as thread:
        monkeypatch.setattr(SyncToAsync, "single_thread_executor", thread)
        yield thread.submit(JobConnections, processes=1, logs_budget=False).result()
        thread.submit(lambda: (connection.close(), connection.close_pool())).result()


def start_job():
    jobs.plain.enqueue(1)
    [job] = manual_worker.claim()
    return Run(job, registry.get(job.kind), claimed_at=job.started_at)


def call(run, function, *args):
    """Call a function as a synchronous job does through ``asyncio.run()``."""
    context = Context()
    context.run(current_run.set, run)
    return context.run(asyncio.run, sync_to_async(function)(*args))


def query(sql="SELECT pg_backend_pid()", *params):
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchone()[0]


def terminate(pid):
    assert query("SELECT pg_terminate_backend(%s, 20000)", pid)


@pytest.mark.first_case
@pytest.mark.parametrize("function", [query, transaction.atomic(query)], ids=["autocommit", "atomic"])
def test_next_job_gets_a_new_connection(function):
    pid = call(start_job(), function)
    terminate(pid)
    assert call(start_job(), function) != pid


@pytest.mark.parametrize("is_in_job", [True, False])
def test_running_code_gets_one_error(is_in_job):
    run = start_job() if is_in_job else None
    terminate(call(run, query))
    with pytest.raises(Error):
        call(run, query)
    assert call(run, query)


def test_next_job_does_not_inherit_a_read_only_session():
    run = start_job()
    call(run, query, "SELECT set_config('default_transaction_read_only', 'on', false)")
    run.end()
    assert call(start_job(), query, "SHOW transaction_read_only") == "off"


def test_concurrent_jobs_keep_a_working_connection_without_extra_queries():
    runs = [start_job() for _ in range(3)]
    with mock.patch.object(type(connections["default"]), "is_usable", side_effect=AssertionError):
        assert len({call(run, query) for run in runs * 2}) == 1


def test_transaction_does_not_continue_on_a_new_connection():
    run = start_job()
    call(run, transaction.set_autocommit, False)
    terminate(call(run, query))
    for _ in range(2):
        with pytest.raises(Error):
            call(run, query)
