"""Workers leave room for the site on a server that allows few connections."""

import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from datetime import timedelta
from unittest import mock

import psycopg
import pytest

from django_belay.contract.names import channel
from django_belay.contract.notification import Poke
from django_belay.db import postgres
from django_belay.db.job_connections import pool as job_pool
from django_belay.db.job_connections.budget import ConnectionBudget
from django_belay.db.job_connections.postgres import is_server_full
from django_belay.engine.clock import SystemClock
from django_belay.engine.services import Services
from django_belay.engine.supervisor.renewal import HeldLeases, Renewer
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.registry import Registry
from django_belay.storage.postgres import pool as own_pool
from django_belay.storage.postgres import schema
from django_belay.storage.postgres.capacity import read_limits
from tests.integration.workers import eventually
from tests.unit.engine.factories import make_run

OPEN = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"

POKE = '{"t":"p","q":"mail"}'


@pytest.fixture
def small_plan(project, postgres_server):
    """Yield a function that limits the connections of a new role or its database, and returns its parameters."""
    name = project.database["NAME"]
    project.sql(f"CREATE ROLE {name} LOGIN PASSWORD 'test'")

    def limit(kind, count):
        project.sql(f"ALTER {kind} {name} CONNECTION LIMIT {count}")
        return {**postgres_server.parameters, "dbname": name, "user": name, "password": "test"}

    yield limit
    project.sql(f"DROP ROLE {name}")


@pytest.mark.parametrize(
    ("kind", "allowed", "processes", "pool_size", "expected"),
    [
        ("ROLE", 20, 1, None, 2),
        ("DATABASE", 20, 1, None, 2),
        ("ROLE", 20, 2, None, 1),
        ("DATABASE", 5, 1, None, 1),
        ("DATABASE", 97, 2, None, 12),
        ("DATABASE", 97, 4, None, 12),
        ("DATABASE", 97, 16, None, 3),
        ("DATABASE", 20, 1, 7, 7),
    ],
)
def test_own_pool_fits_the_server(
    small_plan, settings, monkeypatch, kind, allowed, processes, pool_size, expected
):
    settings.BELAY = {"STORAGE": {"OPTIONS": {"pool_size": pool_size}}}
    monkeypatch.setattr(postgres, "connection_source", lambda alias: small_plan(kind, allowed))
    with closing(postgres.worker_session(pool_size=12, processes=processes)) as session:
        session.run("read_clock")
        assert session._pool.max_size == expected


@pytest.mark.parametrize(("allowed", "expected"), [(20, 1), (97, 6)])
def test_supervisors_pool_fits_the_server(small_plan, monkeypatch, allowed, expected):
    monkeypatch.setattr(postgres, "connection_source", lambda alias: small_plan("ROLE", allowed))
    with postgres.storage_for_supervisor() as storage:
        storage.read_clock()
        assert storage.session._pool.max_size == expected


def test_short_statements_share_one_connection(small_plan, project, monkeypatch):
    monkeypatch.setattr(own_pool, "STALL_S", 60)
    monkeypatch.setattr(postgres, "connection_source", lambda alias: small_plan("ROLE", 20))
    with closing(postgres.worker_session(pool_size=12, processes=2)) as session:
        session.run("read_clock")
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(session.run, ["read_clock"] * 200))
        assert session._pool.get_stats()["connections_num"] == 1


def test_supervisor_listens_on_its_only_connection(small_plan, project, monkeypatch):
    params = small_plan("ROLE", 1)
    monkeypatch.setattr(postgres, "connection_source", lambda alias: params)
    # If a statement waits for a slow connection, the pool tries to open another and then replaces the first.
    monkeypatch.setattr(own_pool, "STALL_S", 60)
    with postgres.storage_for_supervisor() as storage, project.connect() as admin:
        postgres._storage_session._pool.wait()
        with closing(storage.listener()) as listener:
            for _ in range(2):
                eventually(lambda: listener.wait(0) is None)
                assert listener.wait(0) == []
                for is_busy in (False, True):
                    admin.execute("SELECT pg_notify(%s, %s)", [channel(params["dbname"]), POKE])
                    if is_busy:  # Its statement reads the notification from the socket.
                        storage.read_clock()
                    assert listener.wait(60) == [Poke(queue="mail")]
                admin.execute(
                    "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = %s",
                    [params["user"]],
                )
        assert listener.wait(60) == []


def test_leases_are_renewed_during_a_slow_sweep(small_plan, project, monkeypatch):
    params, clock = small_plan("ROLE", 20), SystemClock()
    monkeypatch.setattr(postgres, "connection_source", lambda alias: params)

    def count(condition="true"):
        query = f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{params['user']}' AND {condition}"
        return project.sql(query)[0][0]

    with project.connect() as admin:
        schema.migrate(admin)
        admin.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {params['user']}")
        [(job_id,)] = admin.execute(
            "INSERT INTO belay_jobs (kind, queue, state, attempt, leased_by, lease_until, inserted_at) "
            "VALUES ('long', 'default', 'running', 1, 'me', now() + '1 min', now()) RETURNING id"
        )
        held = HeldLeases()
        held.add(0, "me", [(job_id, 1, None)])
        monkeypatch.setattr(Renewer, "_is_late", lambda self: True)  # Otherwise it skips a new lease.
        try:
            with postgres.storage_for_supervisor() as storage, ThreadPoolExecutor(1) as thread:
                sweeper = Sweeper(Services(storage=storage, clock=clock, registry=Registry()))
                with admin.transaction():
                    admin.execute("LOCK belay_signals")
                    sweep = thread.submit(sweeper.run_once)
                    eventually(lambda: count("wait_event_type = 'Lock'") == count() == 1)
                    Renewer(storage, clock, held, ttl=timedelta(hours=1), on_lost=pytest.fail).run_once()
                    assert project.sql("SELECT lease_until > now() + '30 min' FROM belay_jobs") == [(True,)]
                    assert not sweep.done()
                sweep.result()
                eventually(lambda: count() == 1)
        finally:
            admin.execute(f"DROP OWNED BY {params['user']}")


@pytest.mark.parametrize(
    ("kind", "others", "configured", "expected"),
    [("ROLE", 9, None, 7), ("DATABASE", 6, None, 10), ("ROLE", 9, 10, 10)],
)
def test_jobs_make_way_for_clients_that_connect_later(
    small_plan, project, monkeypatch, kind, others, configured, expected
):
    monkeypatch.setattr(job_pool, "IDLE_S", 600)
    params = small_plan(kind, 20)
    budget = ConnectionBudget("default", shares=1, configured=configured, pool_size=None, logs=False)
    pool = job_pool.Pool(budget, expects_writes=True)
    budget.in_use = 10
    with ExitStack() as stack:
        stack.callback(pool._close_idle, 0.0)
        admin = stack.enter_context(project.connect())
        eventually(lambda: admin.execute(OPEN).fetchone() == (0,))
        others -= kind == "DATABASE"  # The test's own connection counts against that limit.
        for session in [pool.get(params) for _ in range(10)]:
            assert pool.put(session, "UTC")
        stack.callback(pool._closer.stop)
        for _ in range(others):
            stack.enter_context(psycopg.connect(**params))

        monkeypatch.setattr(job_pool, "COUNT_INTERVAL_S", 0)
        for _ in range(10):
            with suppress(job_pool.ServerFull):
                assert pool.put(pool.get(params), "UTC")
            eventually(lambda: admin.execute(OPEN).fetchone() == (others + len(pool._idle),))
        assert len(pool._idle) == expected

        if not configured:  # The pool knows that there is no room, and does not connect to find out.
            monkeypatch.setattr(job_pool, "COUNT_INTERVAL_S", 600)
            monkeypatch.setattr(psycopg, "connect", None)
            for _ in range(expected):
                stack.enter_context(pool.get(params).connection)
            with pytest.raises(job_pool.ServerFull):
                pool.get(params)
            monkeypatch.undo()


@pytest.mark.parametrize(
    ("free", "isolated", "expected"), [(4, 0, 2), (3, 0, 1), (1, 0, 1), (8, 0, 4), (10, 1, 2), (9, 1, 1)]
)
def test_only_the_first_job_takes_one_of_the_last_connections(
    small_plan, monkeypatch, free, isolated, expected
):
    monkeypatch.setattr("django_belay.db.job_connections.budget.STARTING_S", 600)
    params = small_plan("ROLE", 20)
    budget = ConnectionBudget("default", shares=2, configured=None, pool_size=None, logs=False)
    pool = job_pool.Pool(budget, expects_writes=True)
    with ExitStack() as stack:
        if isolated:
            stack.enter_context(budget.reserve(isolated, make_run(), 0))
        for _ in range(20 - free):
            stack.enter_context(psycopg.connect(**params))
        for _ in range(expected):
            budget.acquire(None, wait=False)
            stack.enter_context(pool.get(params).connection)
        budget.acquire(None, wait=False)
        with pytest.raises(psycopg.OperationalError) as raised:
            pool.get(params)
        assert is_server_full(raised.value)


def test_job_without_room_does_not_connect_to_count(small_plan):
    params = small_plan("ROLE", 5)
    budget = ConnectionBudget("default", shares=1, configured=None, pool_size=None, logs=False)
    budget.in_use = 2
    with ExitStack() as stack:
        lent, *others = [stack.enter_context(psycopg.connect(**params, autocommit=True)) for _ in range(3)]
        pool = job_pool.Pool(budget, expects_writes=True, lend=lambda: nullcontext(lent))
        stack.enter_context(pool.get(params).connection)
        pool._counted_at = -math.inf
        with mock.patch("psycopg.connect", None), pytest.raises(job_pool.ServerFull):
            pool.get(params)
        for other in others:
            other.close()
        eventually(lambda: read_limits(lent)[-1].used == 2)
        stack.enter_context(pool.get(params).connection)


def test_default_worker_runs_ten_jobs_at_once_and_leaves_a_fifth(project):
    project.create(
        """
        import threading

        together = threading.Barrier(10)

        @job(max_attempts=1)
        def sync(ctx):
            query("SELECT 1")
            for page in range(5):
                together.wait(60)
                ctx.step(f"page-{page}", int)
                ctx.emit(page)
            note(query("SELECT numbackends FROM pg_stat_database WHERE datname = current_database()"))
        """
    )
    project.python("sync.enqueue_many([{}] * 20)")
    project.sql(f"ALTER DATABASE {project.database['NAME']} CONNECTION LIMIT 20")
    project.work()
    assert project.sql("SELECT DISTINCT state FROM belay_jobs") == [("succeeded",)]
    assert max(map(int, project.notes())) <= 16


def test_isolated_jobs_use_the_room_that_other_clients_leave(project):
    project.create(
        """
        import time

        @job(max_attempts=1, isolation="process")
        def sync(ctx):
            ctx.step("page", int)
            note(query("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() "
                       "AND application_name = 'belay-isolated'"))
            time.sleep(0.5)
        """
    )
    project.python("sync.enqueue_many([{}] * 6)")
    project.sql(f"ALTER DATABASE {project.database['NAME']} CONNECTION LIMIT 20")
    with ExitStack() as stack:
        for _ in range(12):
            stack.enter_context(project.connect())
        project.work()
    assert project.sql("SELECT DISTINCT state, attempt FROM belay_jobs") == [("succeeded", 1)]
    assert max(map(int, project.notes())) <= 2  # The previous job's session may still be closing.


def test_idle_workers_with_djangos_pool_leave_room_for_the_site(project):
    project.create("", 'DATABASES["default"]["OPTIONS"]["pool"] = True')
    project.sql(f"ALTER DATABASE {project.database['NAME']} CONNECTION LIMIT 20")
    for _ in range(2):
        project.start_worker("--preload", "--processes=2")
    project.until(lambda: project.log().count("Connection budget") == 4)
    project.until(lambda: project.sql("SELECT count(*) FROM belay_x_nodes") == [(4,)])
    project.until(lambda: project.sql(OPEN)[0][0] <= 10)


@pytest.mark.parametrize("strict", [False, True])
def test_isolated_jobs_that_are_released_leave_their_rate_unused(project, strict):
    project.create(
        """
        @job(isolation="process")
        def render():
            note("started")
            wait_for("go")
        """,
        QUEUES={"default": {"limit": 3, "rate": {"allowed": 3, "period": 86_400, "strict": strict}}},
        JOB_CONNECTIONS=2,
    )
    project.python("render.enqueue_many([{}] * 3)")
    project.start_worker("--preload")
    released = "SELECT count(*) FROM belay_jobs WHERE state = 'ready' AND started_at IS NOT NULL"
    project.until(lambda: project.sql(released) == [(2,)])
    assert project.sql("SELECT sum(count) FROM belay_rate WHERE bucket = 'queue:default'") == [(1,)]
    project.write("go")
    project.until(lambda: len(project.notes()) == 3)
