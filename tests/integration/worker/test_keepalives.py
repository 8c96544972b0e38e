"""A job's connection notices that the network has dropped it."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from django.db import connection, connections

from django_belay import conf
from django_belay.db.job_connections import JobConnections
from soak.proxy import Proxy, dial
from tests.integration.workers import eventually

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.postgres,
    pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="requires Linux's socket options"),
    pytest.mark.merge,
]

OURS = {"on": 1, "idle": 10, "interval": 5, "count": 3, "user_timeout": 0}


def read_options(raw):
    with socket.socket(fileno=os.dup(raw.fileno())) as tcp:
        return {
            "on": tcp.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE),
            "idle": tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
            "interval": tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL),
            "count": tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT),
            "user_timeout": tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT),
        }


@pytest.fixture
def call(postgres_server, monkeypatch, options):
    """Call a function in a thread that connects over TCP with ``options``."""
    conf.get()  # A worker reads its settings before it manages connections.
    with closing(Proxy(lambda: dial(postgres_server.parameters))) as proxy, ThreadPoolExecutor(1) as thread:
        database = {**connection.settings_dict, "HOST": "127.0.0.1", "PORT": proxy.port, "OPTIONS": options}
        monkeypatch.setitem(connections.settings, "default", database)
        monkeypatch.setattr(connections, "create_connection", connections.create_connection)
        yield lambda function: thread.submit(function).result()
        thread.submit(lambda: (connection.close(), connection.close_pool())).result()


def connect_as_job(*, is_job_thread=True):
    manager = JobConnections(processes=1, logs_budget=False)
    if is_job_thread:
        manager.before_job()
    connection.ensure_connection()
    return connection.connection


@pytest.mark.parametrize("is_job_thread", [True, False])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, {}),
        ({"pool": True}, {}),
        ({"keepalives": 1}, {}),
        ({"keepalives": 0}, {"on": 0}),
        ({"keepalives_idle": 77}, {"idle": 77}),
        ({"service": "shop"}, {"interval": 44}),
        ({"pool": {"conninfo": "keepalives_count=8"}}, {"count": 8}),
    ],
    ids=["plain", "pool", "on", "off", "options", "service", "conninfo"],
)
def test_connection_gets_the_timings_that_the_project_left_out(
    call, monkeypatch, tmp_path, is_job_thread, expected
):
    (tmp_path / "services").write_text("[shop]\nkeepalives_interval=44\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    assert read_options(call(lambda: connect_as_job(is_job_thread=is_job_thread))) == OURS | expected


@pytest.mark.parametrize("options", [{"pool": {"min_size": 3}}])
@pytest.mark.parametrize("is_open", [True, False])
def test_connections_that_no_job_has_used_are_covered(call, is_open):
    pool = call(lambda: connection.pool)
    if is_open:
        pool.open(wait=True)
    call(connect_as_job)
    eventually(lambda: pool.get_stats()["pool_available"] == 2)
    with pool.connection() as first, pool.connection() as second:
        assert read_options(first) == read_options(second) == OURS
    assert call(lambda: connection.pool) is pool
