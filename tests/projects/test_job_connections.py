"""The Django connections that job code uses in a worker."""

from contextlib import ExitStack

import pytest

POOL = 'DATABASES["default"]["OPTIONS"]["pool"] = {"min_size": 1, "timeout": 2}'
SET_UP = """
from django.db.backends.signals import connection_created

def set_up(connection, **_):
    connection.cursor().execute("SET shop.region = 'north'")

connection_created.connect(set_up)
DATABASES["default"]["TIME_ZONE"] = "Asia/Tokyo"
"""
MESSY_JOBS = """
    from asgiref.sync import sync_to_async
    from django_belay import Chunk

    def inspect_and_make_a_mess():
        state = [
            query("SELECT pg_backend_pid()"),
            query("SHOW shop.region"),
            query("SHOW lock_timeout"),
            query("SHOW TimeZone"),
            query("SHOW role"),
            query("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"),
            query("SELECT count(*) FROM pg_listening_channels()"),
            query("SELECT session_user = 'pg_monitor'"),
        ]
        query("CREATE TEMPORARY TABLE scratch (); DECLARE held CURSOR WITH HOLD FOR SELECT 1")
        query("SET shop.region = 'south'; SET lock_timeout = 5000; SET TIME ZONE 'UTC'; SET ROLE pg_monitor")
        query("SELECT pg_advisory_lock(7); LISTEN news")
        query("SET SESSION AUTHORIZATION pg_monitor; SET ROLE pg_read_all_stats")
        return state

    @job(max_attempts=1)
    def plain():
        return inspect_and_make_a_mess()

    @job(max_attempts=1)
    async def awaited():
        return await sync_to_async(inspect_and_make_a_mess)()

    @job(max_attempts=1, queue="chunks", chunk=Chunk(size=2))
    def chunked(items: list[dict]):
        return [inspect_and_make_a_mess()] * len(items)
"""


@pytest.mark.merge
@pytest.mark.parametrize(
    ("settings", "storage"),
    [
        ("", "postgres"),
        pytest.param('DATABASES["default"]["CONN_MAX_AGE"] = 600', "journal", marks=pytest.mark.release),
        pytest.param(POOL, "postgres", marks=pytest.mark.release),
    ],
    ids=["default", "persistent", "pool"],
)
def test_jobs_reuse_a_connection_and_find_it_clean(project, settings):
    project.create(MESSY_JOBS, SET_UP + settings, QUEUES={"default": 5, "chunks": 1}, JOB_CONNECTIONS=1)
    project.python("for kind in plain, awaited, chunked: kind.enqueue_many([{}] * 4)")
    assert "Connection budget for database 'default': 1 " in project.work()
    jobs = project.jobs()
    assert [job["errors"] for job in jobs] == [[]] * 12
    backend = jobs[0]["result"][0]
    assert [job["result"] for job in jobs] == [
        [backend, "north", "0", "Asia/Tokyo", "none", 0, 0, False]
    ] * 12


def test_connections_that_cannot_be_reset_or_are_idle_are_closed(project):
    project.create(
        """
        from django_belay.models import Job

        @job(max_attempts=1)
        def use(how: str):
            note(query("SELECT pg_backend_pid()"))
            if how == "prepare":
                query("PREPARE mine AS SELECT 1")
            elif how == "iterate":
                next(Job.objects.iterator())
            elif how == "begin":
                query("BEGIN")
            elif how == "listen":
                connection.connection.add_notify_handler(print)
        """,
        QUEUES={"default": 1},
    )
    project.python("for how in 'prepare iterate begin listen nothing'.split(): use.enqueue(how)")
    project.start_worker()
    project.until(lambda: len(project.notes()) == 5)
    assert len(set(project.notes())) == 5
    project.until(
        lambda: not project.sql("SELECT 1 FROM pg_stat_activity WHERE pid = %s", project.notes()[-1])
    )


@pytest.mark.parametrize("settings", ['BELAY["JOB_CONNECTIONS"] = 1', POOL], ids=["budget", "pool"])
def test_waiting_for_a_connection_consumes_no_attempt_and_no_timeout(project, settings):
    project.create(
        """
        @job(max_attempts=1)
        def holder():
            query("SELECT 1")
            for kind in waiter, async_waiter, isolated_waiter:
                kind.enqueue()
            time.sleep(9)  # Longer than the others' timeout, grace and lease together.

        @job(max_attempts=1, timeout=2)
        def waiter():
            query("SELECT 1")

        @job(max_attempts=1, timeout=2)
        async def async_waiter(ctx):
            await ctx.step("query", query, "SELECT 1")

        @job(max_attempts=1, timeout=2, isolation="process")
        def isolated_waiter():
            query("SELECT 1")
        """,
        settings,
        SHUTDOWN_GRACE=2.5,
        LEASE_TTL=3,
        SWEEP_INTERVAL=0.2,
    )
    project.python("holder.enqueue()")
    project.work()
    assert project.sql("SELECT state, errors FROM belay_jobs") == [("succeeded", [])] * 4


@pytest.mark.parametrize(("others", "most"), [(0, 20), (20, 12)])
def test_jobs_leave_connections_for_other_clients(project, others, most):
    project.create(
        """
        holding = []

        @job(max_attempts=1)
        def hold():
            holding.append(query("SELECT 1"))
            note(len(holding))
            time.sleep(0.5)
            holding.pop()
        """,
        QUEUES={"default": 50},
    )
    project.python("hold.enqueue_many([{}] * 50)")
    project.sql(f"ALTER DATABASE {project.database['NAME']} CONNECTION LIMIT 40")
    with ExitStack() as stack:
        for _ in range(others):
            stack.enter_context(project.connect())
        assert "20 connections for the jobs of this process (the server allows 40)" in project.work()
    assert project.sql("SELECT DISTINCT state FROM belay_jobs") == [("succeeded",)]
    assert 2 < max(map(int, project.notes())) <= most


def test_a_job_waits_while_the_server_refuses_connections(project):
    role = project.database["NAME"]
    project.sql(f"CREATE ROLE {role} LOGIN PASSWORD 'test' CONNECTION LIMIT 0")
    project.create(
        """
        from django.db import connections

        @job(max_attempts=1)
        def report():
            connections["reports"].ensure_connection()
            note("connected")
        """,
        f'DATABASES["reports"] = {{**DATABASES["default"], "USER": "{role}", "PASSWORD": "test"}}',
    )
    project.python("report.enqueue()")
    project.start_worker()
    project.until(lambda: "jobs are waiting" in project.log())
    project.sql(f"ALTER ROLE {role} CONNECTION LIMIT 5")
    assert project.until(project.notes) == ["connected"]
    project.sql(f"DROP ROLE {role}")


def test_isolated_jobs_do_not_share_a_pooled_connection(project):
    project.create(
        """
        query("SELECT 1")

        @job(isolation="process", max_attempts=1)
        def backend():
            connection.ensure_connection()
            return connection.connection.info.backend_pid
        """,
        'DATABASES["default"]["OPTIONS"]["pool"] = True',
    )
    project.python("backend.enqueue_many([{}] * 3)")
    project.work()
    assert len({job["result"] for job in project.jobs()} - {None}) == 3


@pytest.mark.parametrize("arguments", [[], ["--preload"]], ids=["spawned", "preloaded"])
def test_jobs_use_the_pool_that_their_module_kept(project, arguments):
    project.create(
        """
        pool, at_import = connection.pool, query("SELECT pg_backend_pid()")

        @job(max_attempts=1)
        def threaded():
            with pool.connection() as raw:
                return pool is connection.pool and raw.execute("SELECT true").fetchone()[0]

        @job(max_attempts=1, isolation="process")
        def isolated():
            return threaded() and query("SELECT pg_backend_pid()") != at_import
        """,
        'DATABASES["default"]["OPTIONS"]["pool"] = True',
    )
    project.python("threaded.enqueue(); isolated.enqueue()")
    project.work(*arguments)
    assert [(job["result"], job["errors"]) for job in project.jobs()] == [(True, [])] * 2


def test_a_job_gets_a_working_connection_from_djangos_pool(project):
    project.create(
        """
        import asyncio

        @job(max_attempts=1)
        async def in_thread():
            await asyncio.to_thread(query, "SELECT 1")

        @job(max_attempts=1)
        def backend():
            return query("SELECT pg_backend_pid()")
        """,
        POOL,
        QUEUES={"default": 1},
    )
    project.start_worker()
    first = project.python("in_thread.enqueue(); print(backend.enqueue().result(timeout=60))")
    project.sql("SELECT pg_terminate_backend(%s, 5000)", first)
    assert project.python("print(backend.enqueue().result(timeout=60))") != first


@pytest.mark.parametrize(
    ("wait", "other_threads"), [("call_api()", 0), ("call_api()", 1), ("ctx.wait_signal('never')", 0)]
)
def test_waits_in_place_give_djangos_pool_to_a_job_that_needs_it(project, wait, other_threads):
    project.create(
        f"""
        import threading
        from django_belay import step

        @step(max_attempts=2, backoff=[500], wait_in_place=600)
        def call_api():
            raise ConnectionError

        @job(queue="sync", wait_in_place=600)
        def sync(ctx, threads):
            for _ in range(threads):  # It never returns its connection.
                thread = threading.Thread(target=query, args=["SELECT 1"])
                thread.start()
                thread.join()
            note(query("SELECT 1"))
            {wait}

        @job
        def receipt():
            return query("SELECT 1")
        """,
        'DATABASES["default"]["OPTIONS"]["pool"] = {"timeout": 600}',
        QUEUES={"default": 10, "sync": 10},
    )
    count = 4 - other_threads
    project.python(f"sync.enqueue_many([dict(threads={other_threads})] + [dict(threads=0)] * {count - 1})")
    project.start_worker()
    project.until(lambda: len(project.notes()) == count)
    project.python("receipt.enqueue()")
    project.until(lambda: project.sql("SELECT id FROM belay_jobs WHERE state = 'succeeded'"))
    assert project.sql("SELECT id FROM belay_jobs WHERE state = 'running'"), (
        "More jobs parked than necessary."
    )
