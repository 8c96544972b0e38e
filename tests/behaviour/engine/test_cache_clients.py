"""Jobs reuse the connections of Django's Redis cache, but never those that other code is still using."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from types import SimpleNamespace

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache import caches
from django.core.cache.backends.redis import RedisCache
from django.test import override_settings

from django_belay.db.job_connections.cache_clients import MAX_LOANS, CacheClients
from tests.behaviour.supervised import DEADLINE_S, eventually

#: Nothing connects to it, because no test sends a command.
REDIS = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "unix:///nonexistent"}
used = []


class ClosingCache(RedisCache):
    def close(self):
        used.append("closed")


class TenantCache(RedisCache):
    def __init__(self, server, params):
        super().__init__(f"{server}-{len(used) // 2}", params)


@pytest.fixture(autouse=True)
def clients(settings):
    settings.CACHES = {"default": REDIS}
    used.clear()
    clients = CacheClients()
    clients.install()
    yield clients
    del caches.create_connection


def use():
    used.append(caches["default"]._cache)


async def use_async():
    use()


def run(worker, jobs=1):
    """Run jobs one after the other, and return their states once each has released its slot."""
    states = []
    for _ in range(jobs):
        job_id = worker.add(max_attempts=1)
        eventually(lambda job_id=job_id: worker.state(job_id) in ("succeeded", "failed"))
        eventually(lambda: not worker.process.executor.active())
        states.append(worker.state(job_id))
    return states


def start(make_child, function, definition=None):
    worker = make_child(function, definition)
    worker.start()
    return worker


def directly():
    use()


def before_an_error():
    use()
    raise ValueError


def in_own_loop():
    asyncio.run(use_async())


def in_shared_thread():
    asyncio.run(sync_to_async(use)())


def through_async_to_sync():
    async_to_sync(use_async)()


def in_executor_of_async_to_sync():
    async_to_sync(through_sync_to_async)()


def in_own_pool():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(use)


async def in_task():
    await asyncio.create_task(use_async())


async def through_sync_to_async():
    await sync_to_async(use, thread_sensitive=False)()


async def through_to_thread():
    await asyncio.to_thread(use)


@pytest.mark.first_case
@pytest.mark.parametrize(
    "function",
    [
        directly,
        before_an_error,
        in_own_loop,
        in_shared_thread,
        through_async_to_sync,
        in_executor_of_async_to_sync,
        in_own_pool,
        in_task,
        through_sync_to_async,
        through_to_thread,
    ],
)
def test_next_job_gets_the_same_connections(make_child, function):
    run(start(make_child, function), 3)
    assert used == [used[0]] * 3


@pytest.mark.parametrize("backend", ["redis.RedisCache", "locmem.LocMemCache"])
def test_next_job_gets_nothing_that_was_set_on_a_client(make_child, settings, backend):
    settings.CACHES = {"default": {**REDIS, "BACKEND": f"django.core.cache.backends.{backend}"}}

    def job():
        client = caches["default"]
        used.append((client.make_key("price"), client.default_timeout, hasattr(client, "tenant")))
        client.key_prefix, client.version, client.default_timeout, client.tenant = "acme", 7, None, "acme"

    run(start(make_child, job), 2)
    assert used == [(":1:price", 300, False)] * 2


def test_client_for_another_server_gets_its_own_connections(make_child, settings):
    settings.CACHES = {"default": {**REDIS, "BACKEND": f"{__name__}.TenantCache"}}
    run(start(make_child, directly), 3)
    assert used[0] is used[1]
    assert used[2]._servers == ["unix:///nonexistent-1"]


def test_client_with_its_own_close_is_neither_closed_nor_reused(make_child, settings):
    settings.CACHES = {"default": {**REDIS, "BACKEND": f"{__name__}.ClosingCache"}}
    run(start(make_child, directly), 2)
    assert used[0] is not used[1]
    assert "closed" not in used


def test_client_is_not_reused_under_other_settings(make_child):
    def job():
        if len(used) != 1:
            return use()
        with override_settings(CACHES={"default": {**REDIS, "LOCATION": "unix:///other"}}):
            return use()

    run(start(make_child, job), 3)
    assert [client._servers[0] for client in used] == [REDIS["LOCATION"], "unix:///other", REDIS["LOCATION"]]


@pytest.mark.parametrize("is_async", [False, True])
def test_concurrent_jobs_have_different_clients(make_child, is_async):
    both = threading.Barrier(2, timeout=DEADLINE_S)

    def job():
        use()
        both.wait()

    async def async_job():
        await asyncio.to_thread(job)

    worker = start(make_child, async_job if is_async else job)
    for _ in range(2):
        ids = [worker.add(), worker.add()]
        eventually(lambda ids=ids: {worker.state(job_id) for job_id in ids} == {"succeeded"})
        eventually(lambda: not worker.process.executor.active())
    assert used[0] is not used[1]
    assert set(used[2:]) == set(used[:2])


@pytest.mark.parametrize("leftover", ["task", "call"])
def test_client_is_reused_only_once_what_the_job_left_behind_is_done(make_child, clients, leftover):
    done, tasks = threading.Event(), []

    async def poll():
        while not done.is_set():
            await asyncio.sleep(0.01)

    async def job():
        use()
        if not tasks and leftover == "task":
            tasks.append(asyncio.create_task(poll()))
        elif not tasks:
            tasks.append(asyncio.get_running_loop().run_in_executor(None, done.wait, DEADLINE_S))

    worker = start(make_child, job)
    run(worker, 2)
    assert used[0] is not used[1]
    done.set()
    # The last client to be returned is lent first, so no job may be running at that moment.
    eventually(lambda: used[0] in [client._cache for client in clients._get_idle("default")])
    run(worker)
    assert used[2] is used[0]


@pytest.mark.parametrize("way", ["submit", "copied context", "async_to_sync", "async"])
def test_thread_that_outlives_a_job_keeps_its_client(make_child, way):
    with ThreadPoolExecutor(1) as pool:

        def job():
            if used:
                return use()
            calls = {"copied context": [copy_context().run, use], "async_to_sync": [async_to_sync(use_async)]}
            return pool.submit(*calls.get(way, [use])).result()

        async def async_job():
            await (use_async() if used else asyncio.get_running_loop().run_in_executor(pool, use))

        worker = start(make_child, async_job if way == "async" else job)
        assert run(worker, 2) == ["succeeded"] * 2
    assert used[0] is not used[1]


@pytest.mark.first_case
@pytest.mark.merge
def test_client_of_an_interrupted_job_is_not_reused(make_child):
    async def job():
        use()
        if len(used) == 1:
            await asyncio.Event().wait()

    run(start(make_child, job, {"timeout": 2}), 2)
    assert used[0] is not used[1]


def test_fork_borrows_no_client_of_its_parent(make_child, monkeypatch):
    worker = start(make_child, directly)
    run(worker)
    monkeypatch.setattr("django_belay.db.job_connections.cache_clients.os", SimpleNamespace(getpid=lambda: 0))
    run(worker)
    assert used[0] is not used[1]


def test_job_with_many_tasks_leaves_a_limited_number_of_clients(make_child):
    async def job():
        await asyncio.gather(*(use_async() for _ in range(MAX_LOANS + 5)))

    run(start(make_child, job), 2)
    assert len(set(used)) == MAX_LOANS + 2 * 5
