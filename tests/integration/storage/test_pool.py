"""The worker's own connections: no wait without a bound, and no fault of theirs that lasts."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any

import psycopg
import pytest

from django_belay.exceptions import StorageError, Unavailable
from django_belay.storage.postgres import bounded, pool
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.testing.postgres import PostgresServer
from soak.proxy import Proxy, dial
from tests.integration.workers import eventually

pytestmark = pytest.mark.postgres


@pytest.fixture(autouse=True)
def texts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Statements that a test can time."""
    texts = {"slow": "SELECT pg_sleep(20)", "quick": "SELECT pg_backend_pid()"}
    monkeypatch.setattr(pool, "statement", texts.__getitem__)
    monkeypatch.setattr(pool, "is_unprepared", lambda name: False)


@pytest.fixture
def session(postgres_server: PostgresServer) -> Iterator[PoolSession]:
    session = PoolSession(postgres_server.parameters, PoolOptions(size=1, statement_timeout_s=0.3))
    yield session
    session.close()


@pytest.fixture
def network(postgres_server: PostgresServer) -> Iterator[Proxy]:
    """What lies between a worker and its server."""
    proxy = Proxy(lambda: dial(postgres_server.parameters))
    yield proxy
    proxy.close()


@pytest.fixture
def remote(postgres_server: PostgresServer, network: Proxy) -> Iterator[PoolSession]:
    """A session over that network."""
    params = {**postgres_server.parameters, "host": "127.0.0.1", "port": str(network.port)}
    session = PoolSession(params, PoolOptions(size=1, statement_timeout_s=0.3, connect_timeout_s=2))
    yield session
    session.close()


def test_lesson_2_a_statement_that_outlasts_its_time_is_cancelled_and_the_connection_lives(
    session: PoolSession,
) -> None:
    before = session.run("quick")
    started = time.monotonic()
    with pytest.raises(Unavailable, match="cancel"):
        session.run("slow")
    assert time.monotonic() - started < 10
    assert session.run("quick") == before


def test_lesson_2_inside_a_transaction_too(session: PoolSession) -> None:
    with pytest.raises(Unavailable, match="cancel"), session.transaction() as transaction:
        transaction.run("slow")
    assert session.run("quick")


def test_lesson_3_a_server_that_does_not_even_cancel_costs_the_connection(
    session: PoolSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounded, "GRACE_S", 0.3)
    before = session.run("quick")

    def ignored(*_: Any, **__: Any) -> None:
        raise psycopg.OperationalError("nobody listens")

    monkeypatch.setattr(bounded.BoundedConnection, "cancel_safe", ignored)
    started = time.monotonic()
    with pytest.raises(Unavailable, match=r"no answer within 0\.3 s"):
        session.run("slow")
    assert time.monotonic() - started < 10
    assert session.run("quick") != before


def test_lesson_3_a_connection_whose_server_is_gone_without_a_word_is_replaced(
    remote: PoolSession, network: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounded, "GRACE_S", 0.3)
    before = remote.run("quick")
    network.desert(60)
    with pytest.raises(Unavailable, match="given up"):
        remote.run("quick")
    assert remote.run("quick") != before


def test_lesson_2_a_server_that_takes_the_call_and_says_nothing_is_an_outage(
    remote: PoolSession, network: Proxy
) -> None:
    network.stall(3)
    started = time.monotonic()
    with pytest.raises(Unavailable, match="no PostgreSQL connection within 2 s"):
        remote.run("quick")
    assert time.monotonic() - started < 10
    wait_for(remote)


def wait_for(session: PoolSession) -> None:
    """Try as a worker's loops do."""
    give_up_at = time.monotonic() + 20
    while time.monotonic() < give_up_at:
        with suppress(Unavailable):
            session.run("quick")
            return
    pytest.fail("no connection although the server answers again")


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="Linux has it")
def test_lesson_2_the_system_ends_a_connection_whose_peer_is_gone(remote: PoolSession) -> None:
    """Also one that nobody asks anything, such as a listening one."""
    with remote._connection() as connection, socket.socket(fileno=os.dup(connection.fileno())) as found:
        assert found.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert 0 < found.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) <= 60
        assert 0 < found.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) <= 60_000


def test_lesson_7_a_transaction_that_the_server_ended_for_idling_is_an_outage(
    postgres_server: PostgresServer,
) -> None:
    impatient = {**postgres_server.parameters, "options": "-c idle_in_transaction_session_timeout=50"}
    session = PoolSession(impatient, PoolOptions(size=1))
    with pytest.raises(Unavailable), session.transaction() as transaction:  # noqa: PT012
        before = transaction.run("quick")
        time.sleep(0.5)  # the server's clock
        transaction.run("quick")
    assert session.run("quick") != before
    session.close()


def test_lesson_8_of_many_lost_connections_one_is_met(
    postgres_server: PostgresServer, network: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failover may end them all without a word; a worker that met them one by one would wait longer after each."""
    monkeypatch.setattr(bounded, "GRACE_S", 0.3)
    params = {**postgres_server.parameters, "host": "127.0.0.1", "port": str(network.port)}
    session = PoolSession(params, PoolOptions(size=4, statement_timeout_s=0.3))
    with ExitStack() as open_ones:
        transactions = [open_ones.enter_context(session.transaction()) for _ in range(4)]
        pids = [one.run("quick")[0][0] for one in transactions]
    network.desert(60)
    with pytest.raises(Unavailable):
        session.run("quick")
    assert session.run("quick")[0][0] not in pids
    session.close()


def test_lesson_60_what_the_server_can_never_hold_is_no_outage(
    session: PoolSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An acknowledger keeps trying through an outage; this would never get through."""
    text = "SELECT " + ", ".join(["1"] * 1665)  # class 54: target lists have 1664 entries at most
    monkeypatch.setattr(pool, "statement", lambda name: text)
    with pytest.raises(StorageError) as caught:
        session.run("wide")
    assert not isinstance(caught.value, Unavailable)


def test_lesson_9_a_connection_that_the_server_ended_meanwhile_costs_nobody_an_error(
    postgres_server: PostgresServer, session: PoolSession
) -> None:
    [(pid,)] = session.run("quick")
    with psycopg.connect(postgres_server.dsn) as connection:
        connection.execute("SELECT pg_terminate_backend(%s, 5000)", (pid,))
    assert session.run("quick") != [(pid,)]


@pytest.mark.parametrize("min_size", [0, 1])
def test_idle_connections_are_closed(
    postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch, min_size: int
) -> None:
    monkeypatch.setattr(pool, "IDLE_S", 0.4)
    session = PoolSession(postgres_server.parameters, PoolOptions(size=3, min_size=min_size))
    with ExitStack() as stack:
        opened = [stack.enter_context(session.transaction()).connection for _ in range(3)]
    eventually(lambda: sum(not connection.closed for connection in opened) == min_size)
    assert session.run("quick")
    session.close()


def test_a_pool_that_is_too_small_is_said(postgres_server: PostgresServer) -> None:
    session = PoolSession(postgres_server.parameters, PoolOptions(size=1, connect_timeout_s=0.5))
    with (
        session.transaction(),
        pytest.raises(Unavailable, match='"pool_size"'),
    ):
        session.run("quick")
    session.close()


def test_a_server_that_lets_in_and_hangs_up_is_not_stormed() -> None:
    """As one that shuts down, or a proxy whose server is gone."""
    let_in = b"R\0\0\0\x08\0\0\0\0" + b"Z\0\0\0\x05I"
    calls = []

    def answer(listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                caller, _ = listener.accept()
                calls.append(caller.recv(10_000))
                caller.sendall(let_in)
                caller.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=answer, args=(listener,), daemon=True).start()
        params = {"host": "127.0.0.1", "port": listener.getsockname()[1], "user": "u", "sslmode": "disable"}
        session = PoolSession(params, PoolOptions(size=1, prepare=False, connect_timeout_s=1))
        with pytest.raises(Unavailable, match="closed the connection"):
            session.run("quick")
        session.close()
        listener.shutdown(socket.SHUT_RDWR)
    assert len(calls) < 10


def test_a_session_that_may_not_write_is_replaced(
    session: PoolSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever was the primary may leave its connections open when another takes over."""
    monkeypatch.setattr(
        pool, "statement", {"write": "CREATE TABLE t ()", "quick": "SELECT pg_backend_pid()"}.get
    )
    before = session.run("quick")
    with session.transaction() as transaction:
        transaction.connection.execute("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY")
    with pytest.raises(Unavailable, match="read-only"):
        session.run("write")
    assert session.run("quick") != before
