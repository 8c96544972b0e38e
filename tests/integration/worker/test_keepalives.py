"""A job's connection notices that the network has dropped it."""

import ctypes
import os
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest
from django.db import OperationalError, connection, connections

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
def proxy(postgres_server):
    with closing(Proxy(lambda: dial(postgres_server.parameters))) as proxy:
        yield proxy


@pytest.fixture
def call(proxy, monkeypatch, options):
    """Call a function in a thread that connects over TCP with ``options``."""
    conf.get()  # A worker reads its settings before it manages connections.
    with ThreadPoolExecutor(1) as thread:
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


@pytest.mark.first_case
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


TWO_SECONDS = {"keepalives_idle": 1, "keepalives_interval": 1, "keepalives_count": 1}
SO_ATTACH_FILTER = 26


def drop_packets(sock):
    """Make a socket discard every packet without acknowledging it."""
    accept_nothing = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    sock.setsockopt(
        socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(accept_nothing))
    )


@pytest.mark.release
@pytest.mark.parametrize(
    "options", [TWO_SECONDS, {**TWO_SECONDS, "pool": {"min_size": 1}}], ids=["plain", "pool"]
)
def test_query_fails_if_the_connection_was_dropped_just_before_it(call, proxy):
    def query():
        connect_as_job()
        for pair in list(proxy._pairs):
            drop_packets(pair.client)
        connection.cursor().execute("SELECT 1")

    with pytest.raises(OperationalError):
        call(query)


@pytest.mark.release
@pytest.mark.parametrize("options", [TWO_SECONDS])
def test_large_write_can_wait_for_a_lock(call):
    def write():
        connect_as_job()
        with connection.cursor() as cursor:
            cursor.executemany("SELECT pg_advisory_xact_lock(71), length(%s)", [["x" * 2**20]] * 40)
            return cursor.rowcount

    with psycopg.connect(**connection.get_connection_params()) as holder, ThreadPoolExecutor(1) as thread:
        holder.execute("SELECT pg_advisory_xact_lock(71)")
        written = thread.submit(call, write)
        time.sleep(
            8
        )  # The kernel's probes of the full buffer are by then further apart than the keepalives' limit.
        assert not written.done()
        holder.rollback()
        assert written.result() == 40
