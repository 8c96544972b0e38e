"""In a worker process, Django's pool opens connections only when jobs need them and the server has room."""

import math
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from contextvars import Context
from types import SimpleNamespace

import psycopg
import pytest
from django.db import connection, connections

from django_belay import conf
from django_belay.db import job_connections
from django_belay.db.job_connections import JobConnections, prepare_to_work
from django_belay.db.job_connections import pool as job_pool
from django_belay.engine.run import current_run, expect_result
from tests.integration.workers import eventually
from tests.unit.engine.factories import make_run

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres, pytest.mark.merge]


class Job:
    """A job that has a thread of its own, and keeps its connections until it finishes."""

    def __init__(self, manager):
        self._manager, self._thread, self._context = manager, ThreadPoolExecutor(1), Context()
        self._context.run(current_run.set, make_run())
        self.call(manager.before_job).result()

    def call(self, function):
        return self._thread.submit(self._context.run, function)

    def connect(self, alias="default"):
        return self.call(lambda: connections[alias].ensure_connection())

    def finish(self):
        return self.call(self._manager.after_job)


@pytest.fixture
def options():
    return True


@pytest.fixture
def holds_jobs():
    return True


@pytest.fixture
def plan(postgres_server, monkeypatch, options, holds_jobs):
    """Run jobs with Django's pool, as a role that may have 20 connections."""
    conf.get()  # A worker reads its settings before it manages connections.
    role = f"plan_{uuid.uuid4().hex}"
    params = {**postgres_server.parameters, "autocommit": True}
    with psycopg.connect(**params) as admin, ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        admin.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'test' CONNECTION LIMIT 20")
        stack.callback(admin.execute, f"DROP ROLE {role}")

        def connect():
            return stack.enter_context(
                closing(psycopg.connect(**params | {"user": role, "password": "test"}))
            )

        lent, jobs = connect(), []
        monkeypatch.setattr(job_connections, "_holds_jobs", lambda *_: holds_jobs)
        monkeypatch.setattr(job_connections, "_borrow", lambda: nullcontext(lent))
        monkeypatch.setattr(connections, "create_connection", connections.create_connection)
        database = {
            **connection.settings_dict,
            "USER": role,
            "PASSWORD": "test",
            "OPTIONS": {"pool": options},
        }
        monkeypatch.setitem(connections.settings, "default", database)
        thread.submit(prepare_to_work).result()
        manager = thread.submit(JobConnections, processes=1, logs_budget=False).result()
        pool = thread.submit(lambda: connection.pool).result()
        pool.open(wait=True)

        def start():
            jobs.append(Job(manager))
            return jobs[-1]

        yield SimpleNamespace(
            fill=lambda count: [connect() for _ in range(count)],
            start=start,
            pool=pool,
            outdate_count=lambda: setattr(manager._pools["default"], "_counted_at", -math.inf),
            has_requests=manager._pools["default"].budget.has_requests,
        )
        for finished in [job.finish() for job in jobs]:
            finished.result(timeout=60)
        thread.submit(lambda: connection.close_pool()).result()


def test_pool_has_one_connection_until_jobs_need_more(plan):
    assert (plan.pool.get_stats()["pool_size"], plan.pool.max_size, plan.pool.max_idle) == (1, 4, 5)
    for _ in range(4):
        plan.start().connect().result(timeout=20)
    assert plan.pool.get_stats()["pool_size"] == 4


@pytest.mark.first_case
@pytest.mark.parametrize(("others", "allowed"), [(12, 3), (15, 2), (18, 1)])
def test_job_waits_instead_of_growing_the_pool_on_a_full_server(plan, monkeypatch, others, allowed):
    monkeypatch.setattr("django_belay.db.job_connections.pool.IDLE_S", 600 if others < 17 else 0)
    plan.fill(others)
    running = [plan.start() for _ in range(allowed)]
    for job in running:
        job.connect().result(timeout=20)
    waiting = plan.start().connect()
    eventually(lambda: plan.has_requests() or waiting.done())
    assert not waiting.done()
    running[0].finish()
    waiting.result(timeout=20)
    assert plan.pool.get_stats()["pool_size"] == allowed


def test_child_of_a_waiting_parent_gets_a_connection(plan):
    plan.fill(15)
    for parent in (plan.start(), plan.start()):
        parent.connect().result(timeout=20)
        parent.call(expect_result).result()
    plan.start().connect().result(timeout=20)
    assert plan.pool.get_stats()["pool_size"] == 3


def test_child_of_a_polling_parent_gets_a_connection(plan, monkeypatch):
    plan.fill(14)
    for _ in range(2):
        plan.start().connect().result(timeout=20)
    monkeypatch.setattr("django_belay.db.job_connections.pool.IDLE_S", 0.1)
    plan.start().connect().result(timeout=20)
    assert plan.pool.get_stats()["pool_size"] == 3


def test_thread_of_a_job_gets_a_connection(plan):
    plan.fill(15)
    for _ in range(2):
        plan.start().connect().result(timeout=20)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: (connection.ensure_connection(), connection.close())).result(timeout=20)
    assert plan.pool.get_stats()["pool_size"] == 3


@pytest.mark.first_case
@pytest.mark.parametrize("holds_jobs", [True, False])
@pytest.mark.parametrize(
    ("options", "others", "allowed"),
    [({"max_size": 4}, 13, 4), ({"max_size": 50}, 12, 5), ({"max_size": 50}, 0, 10)],
    ids=["max_size", "last_connections", "budget"],
)
def test_pool_with_a_stated_size_grows_above_80_percent_within_its_limits(plan, monkeypatch, others, allowed):
    monkeypatch.setattr(job_pool, "IDLE_S", 600)
    plan.fill(others)
    running = [plan.start() for _ in range(allowed)]
    for job in running:  # None finishes, as if they were polling for the last one.
        job.connect().result(timeout=20)
    plan.outdate_count()
    waiting = plan.start().connect()
    eventually(lambda: plan.has_requests() or waiting.done())
    assert not waiting.done()
    assert plan.pool.get_stats()["pool_size"] == allowed


@pytest.mark.parametrize("options", [{"max_size": 50}])
def test_pool_with_a_stated_size_makes_way_if_the_last_connections_are_taken(plan, monkeypatch):
    monkeypatch.setattr(job_pool, "IDLE_S", 600)
    plan.fill(12)
    running = [plan.start() for _ in range(5)]
    for job in running:
        job.connect().result(timeout=20)
    plan.fill(2)
    for job in running[:2]:
        job.finish().result(timeout=20)
    plan.outdate_count()
    waiting = plan.start().connect()
    eventually(lambda: plan.pool.get_stats()["pool_size"] == 3)
    assert not waiting.done()
