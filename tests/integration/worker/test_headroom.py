"""Isolated jobs leave a fifth of the server's connections to other clients."""

import math
import socket
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock, patch

import psycopg
import pytest
from django.db import connections

from django_belay.db import job_connections, postgres
from django_belay.db.job_connections import JobConnections, headroom
from django_belay.db.job_connections.headroom import COUNT_WAIT_S
from django_belay.db.job_connections.reports import Reporter
from django_belay.engine.isolated.executor import ROOM_S
from django_belay.exceptions import Shutdown
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from tests.integration.workers import eventually
from tests.unit.engine.factories import make_run

pytestmark = pytest.mark.merge


def make_isolated(*, is_task=True, queue="q"):
    run = make_run(queue=queue)
    run.definition = replace(run.definition, extension=Mock() if is_task else None)
    return run


class Worker:
    def __init__(self, stack, position):
        self._stack = stack
        with (
            patch.object(connections, "create_connection", connections.create_connection),
            ThreadPoolExecutor(1) as thread,
        ):
            self.manager = thread.submit(JobConnections, processes=1, logs_budget=False).result()
        self.manager.set_position(position)
        self.manager._bind(Mock(alias="default", vendor="postgresql"))
        self.gate = self.manager._get_gate()

    def reserve(self, timeout_s=0, *, run=None, **options):
        return self.manager.reserve_for_process(run or make_isolated(**options), timeout_s)

    def get_limit(self, **options):
        return int(self.manager.get_process_limit(make_isolated(**options)))

    def start(self, count=12, **options):
        """Try to start jobs, and return how many were admitted."""
        admitted = 0
        for _ in range(count):
            with ExitStack() as job:
                if job.enter_context(self.reserve(**options)):
                    admitted += 1
                    self._stack.push(job.pop_all())
            eventually(lambda: self.gate.headroom._counting_since is None)
        return admitted

    def report(self, process, opened):
        ours, theirs = socket.socketpair()
        with ours, theirs, patch("os.getpid", lambda: process):
            self.manager.reports.share(ours)
            Reporter(theirs).report(SimpleNamespace(alias="default", vendor="postgresql", connection=opened))


@pytest.fixture
def plan(postgres_server, monkeypatch):
    """Count as a role that may have 20 connections, of which the storage has one."""
    role = f"plan_{uuid.uuid4().hex}"
    params = {**postgres_server.parameters, "autocommit": True}
    login = params | {"user": role, "password": "test"}
    with psycopg.connect(**params) as admin, ExitStack() as stack:
        admin.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'test' CONNECTION LIMIT 20")
        stack.callback(admin.execute, f"DROP ROLE {role}")

        def connect():
            return stack.enter_context(closing(psycopg.connect(**login)))

        def settle(count):
            query = "SELECT count(*) FROM pg_stat_activity WHERE usename = %s"
            eventually(lambda: admin.execute(query, [role]).fetchone() == (count,))

        # The storage's connection, which is one of those in use.
        session = stack.enter_context(closing(PoolSession(login, PoolOptions(size=1, min_size=1))))
        settle(1)
        counter = Mock(side_effect=session.borrow)
        monkeypatch.setattr(postgres, "get_storage_session", lambda: SimpleNamespace(borrow=counter))
        monkeypatch.setattr(job_connections, "_holds_jobs", lambda *_: True)
        for name in ("WAITING_INTERVAL_S", "BUSY_INTERVAL_S", "COUNT_WAIT_S"):
            monkeypatch.setattr(headroom, name, 600)
        yield SimpleNamespace(
            connect=lambda count: [connect() for _ in range(count)],
            worker=lambda position=0: Worker(stack, position),
            settle=settle,
            counter=counter,
        )


def test_jobs_fill_the_room_and_one_always_starts(plan):
    used = 1
    # With 4 in use, a worker leaves room to another one that counts at the same time.
    for total, is_task, expected in [
        (4, True, 4),
        (4, False, 2),
        (14, True, 1),
        (17, False, 1),
        (20, True, 1),
    ]:
        used += len(plan.connect(total - used))
        assert plan.worker().start(is_task=is_task) == expected
        plan.settle(total)
    assert plan.counter.call_count == 5


def test_each_queue_runs_one_job_on_a_full_server(plan):
    plan.connect(19)
    worker = plan.worker()
    assert worker.start(queue="video") == 1
    assert (worker.get_limit(queue="video"), worker.get_limit(queue="mail")) == (1, 1)
    assert worker.start(queue="mail") == 1


@pytest.mark.parametrize(("used", "expected"), [(17, 1), (18, 0)])
def test_only_the_first_process_takes_the_last_connections(plan, used, expected):
    plan.connect(used - 1)
    worker = plan.worker(position=1)
    # The first count leaves room to processes that are starting.
    assert worker.start(1) == worker.start(1) == 0
    worker.gate.headroom._update()
    assert worker.get_limit() == worker.start() == expected


def test_job_of_an_idle_queue_passes_those_that_wait(plan):
    plan.connect(16)
    worker, waiting = plan.worker(), make_isolated(queue="video")
    assert worker.start(queue="video") == 1
    with ThreadPoolExecutor(1) as thread:
        admitted = thread.submit(worker.start, 1, timeout_s=60, run=waiting)
        eventually(lambda: worker.gate._requests)
        started = worker.start(queue="mail")
        waiting.pending = Shutdown
    assert (started, admitted.result()) == (1, 0)


def test_thread_passes_a_job_that_exceeds_the_headroom(plan):
    plan.connect(16)
    worker, waiting = plan.worker(), make_isolated()
    assert worker.start() == 1
    with ThreadPoolExecutor(2) as threads:
        admitted = threads.submit(worker.start, 1, timeout_s=60, run=waiting)
        try:
            eventually(lambda: worker.gate._requests)
            # A job that waits in place need not give up its connection.
            assert not worker.gate.has_requests()
            for _ in range(4):
                threads.submit(worker.gate.acquire, None, wait=True).result(timeout=20)
        finally:
            waiting.pending = Shutdown
    assert (worker.gate.in_use, admitted.result()) == (4, 0)


def test_job_that_expects_a_result_makes_room_for_one_more(plan):
    plan.connect(16)
    worker, parent = plan.worker(), make_isolated()
    assert (worker.start(1, run=parent), worker.start(), worker.get_limit()) == (1, 0, 1)
    parent.expects_result = True
    assert (worker.get_limit(), worker.start(), worker.get_limit()) == (2, 1, 2)


@pytest.mark.parametrize(("configured", "expected"), [(None, 1), (4, 0)])
def test_only_a_chosen_budget_stops_an_idle_queue(plan, settings, configured, expected):
    settings.BELAY = {**settings.BELAY, "JOB_CONNECTIONS": configured}
    worker = plan.worker()
    worker.gate.set_capacity(8)
    assert (worker.start(queue="video"), worker.get_limit(queue="video")) == (4, 4)
    assert (worker.get_limit(queue="mail"), worker.start(queue="mail")) == (expected, expected)


def test_count_opens_a_connection_if_the_storage_is_elsewhere(plan, monkeypatch):
    [counting] = plan.connect(1)
    plan.connect(6)
    monkeypatch.setattr(job_connections, "_holds_jobs", lambda *_: False)
    monkeypatch.setattr("django_belay.db.connect.open_connection", lambda *_: counting)
    assert plan.worker().start() == 2
    assert counting.closed
    assert not plan.counter.called


def test_connections_of_idle_processes_count_once(plan):
    worker, opened = plan.worker(), plan.connect(16)
    for process, connection in zip([1, 2, 3, 3, 4], opened, strict=False):
        worker.report(process, connection)
    opened[4].close()
    plan.settle(16)
    assert worker.start() == 3


def test_waiting_job_starts_when_other_clients_leave(plan, monkeypatch):
    worker, opened = plan.worker(), plan.connect(15)
    assert worker.start() == 1
    interrupted = make_run()
    interrupted.pending = Shutdown
    assert not worker.start(1, timeout_s=math.inf, run=interrupted)
    for connection in opened:
        connection.close()
    monkeypatch.setattr(headroom, "WAITING_INTERVAL_S", 0)
    assert worker.start(1, timeout_s=10)


@pytest.mark.parametrize("reason", ["setting", "pooler", "outage"])
def test_limit_does_not_apply(plan, settings, monkeypatch, reason):
    if reason == "setting":
        settings.BELAY = {**settings.BELAY, "JOB_CONNECTIONS": 12}
    elif reason == "pooler":
        monkeypatch.setattr(headroom, "is_pooled", lambda _: True)
    else:
        plan.counter.side_effect = psycopg.OperationalError("connection refused")
    assert plan.worker().start() == 12


def test_second_job_waits_for_the_count_but_not_for_long(plan, monkeypatch):
    worker, finish = plan.worker(), threading.Event()
    plan.counter.side_effect = lambda *_: finish.wait(60)
    with worker.reserve() as first, worker.reserve() as second:
        monkeypatch.setattr(headroom, "COUNT_WAIT_S", 0)
        with worker.reserve() as third:
            finish.set()
    assert (first, second, third) == (True, False, True)


def test_slow_count_does_not_release_a_job(plan, monkeypatch):
    monkeypatch.setattr(headroom, "COUNT_WAIT_S", COUNT_WAIT_S)  # The fixture has replaced it.
    worker, finish = plan.worker(), threading.Event()
    plan.counter.side_effect = lambda *_: finish.wait(60)
    with worker.reserve(ROOM_S) as first, worker.reserve(ROOM_S) as second:
        finish.set()
    assert (first, second) == (True, True)
