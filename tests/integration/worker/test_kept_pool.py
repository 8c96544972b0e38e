"""A reference to Django's pool keeps working after a worker has prepared its process."""

import pytest
from django.db import connection

from django_belay.db import job_connections
from django_belay.db.job_connections import close_before_fork, prepare_to_fork, prepare_to_work
from tests.integration.workers import eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres, pytest.mark.merge]


@pytest.fixture
def pool(transactional_db, monkeypatch):
    connection.close()
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", {"pool": True})
    yield connection.pool
    connection.close()
    connection.close_pool()


@pytest.mark.first_case
@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize(
    ("preparations", "min_size"),
    [
        ([prepare_to_work], 1),
        ([close_before_fork], 4),
        ([close_before_fork, prepare_to_work], 1),
        ([close_before_fork, prepare_to_fork], 0),
    ],
    ids=["worker", "supervisor", "preloaded", "isolated"],
)
def test_pool_is_resized_in_place(pool, is_open, preparations, min_size):
    if is_open:
        pool.open(wait=True)
    for prepare in preparations:
        prepare()
    assert connection.pool is pool
    assert (pool.min_size, pool.get_stats()["pool_size"], pool.max_size) == (min_size, min_size, 4)
    if not is_open:
        connection.ensure_connection()
    with pool.connection(timeout=20) as raw:
        assert raw.execute("SELECT 1").fetchone() == (1,)


def test_fork_inherits_no_connection_or_thread(pool):
    connection.ensure_connection()
    raw, threads = connection.connection, list(pool._workers)
    close_before_fork()
    assert raw.closed
    assert threads
    assert not any(thread.is_alive() for thread in threads)


def test_open_pool_closes_unused_connections_by_the_new_max_idle(pool, monkeypatch):
    monkeypatch.setattr(job_connections, "IDLE_S", 0.05)
    pool.open(wait=True)
    prepare_to_work()
    with pool.connection(), pool.connection(), pool.connection():
        pass
    eventually(lambda: pool.get_stats()["pool_size"] == 1)
