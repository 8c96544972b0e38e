"""The worker's connection pool limits every wait and recovers from broken connections."""

from __future__ import annotations

import os
import select
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from typing import Any

import psycopg
import pytest

from django_belay._compat import psycopg as bounded
from django_belay._compat.psycopg import BoundedConnection
from django_belay.exceptions import BelayError, StatementTimeout, StorageError, Unavailable
from django_belay.storage.postgres import pipeline, pool
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.session import Transaction, atomically
from django_belay.testing.postgres import PostgresServer
from soak.proxy import Proxy, dial
from tests.integration.workers import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.release]


@pytest.fixture(autouse=True)
def statements(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the named SQL statements with a slow one and a quick one."""
    texts = {"slow": "SELECT pg_sleep(20)", "quick": "SELECT pg_backend_pid()"}
    monkeypatch.setattr(pipeline, "numbered_statement", lambda name: (texts[name], ()))
    monkeypatch.setattr(pipeline, "is_unprepared", lambda name: False)
    monkeypatch.setattr(pipeline, "is_generic", lambda name: name != "add")


@pytest.fixture
def session(postgres_server: PostgresServer) -> Iterator[PoolSession]:
    session = PoolSession(postgres_server.parameters, PoolOptions(size=1, statement_timeout_s=2))
    yield session
    session.close()


@pytest.fixture
def network(postgres_server: PostgresServer) -> Iterator[Proxy]:
    """A proxy between the pool and PostgreSQL."""
    proxy = Proxy(lambda: dial(postgres_server.parameters))
    yield proxy
    proxy.close()


@pytest.fixture
def remote(postgres_server: PostgresServer, network: Proxy) -> Iterator[PoolSession]:
    """A session that connects through the proxy."""
    params = {**postgres_server.parameters, "host": "127.0.0.1", "port": str(network.port)}
    session = PoolSession(params, PoolOptions(size=1, statement_timeout_s=2, connect_timeout_s=2))
    yield session
    session.close()


def shorten_timeout(session: PoolSession) -> None:
    """Make the session's only connection time out sooner. Its replacement has the usual timeout."""
    with session.borrow() as connection:
        connection.statement_timeout_s = 0.3


def test_statement_timeout_cancels_the_query_and_keeps_the_connection(
    session: PoolSession,
) -> None:
    before = session.run("quick")
    with pytest.raises(Unavailable, match="cancel"):
        session.run("slow")
    assert session.run("quick") == before


def test_statement_timeout_applies_in_a_transaction(session: PoolSession) -> None:
    with pytest.raises(Unavailable, match="cancel"), session.transaction() as transaction:
        transaction.run("slow")
    assert session.run("quick")


def test_connection_is_replaced_if_cancellation_fails(
    session: PoolSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounded, "GRACE_S", 1.5)
    before = session.run("quick")

    def fail_to_cancel(*_: Any, **__: Any) -> None:
        raise psycopg.OperationalError("connection refused")

    monkeypatch.setattr(bounded.BoundedConnection, "cancel_safe", fail_to_cancel)
    shorten_timeout(session)
    with pytest.raises(Unavailable, match=r"did not respond within 0\.3 s"):
        session.run("slow")
    assert session.run("quick") != before


def test_half_open_connection_is_replaced(
    remote: PoolSession, network: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounded, "GRACE_S", 1.5)
    before = remote.run("quick")
    shorten_timeout(remote)
    network.leave_half_open(60)
    with pytest.raises(Unavailable, match="Closed the connection"):
        remote.run("quick")
    assert remote.run("quick") != before


@pytest.mark.release
def test_unresponsive_server_raises_unavailable(remote: PoolSession, network: Proxy) -> None:
    network.stall(60)
    with pytest.raises(Unavailable, match="Could not get a PostgreSQL connection within 2 s"):
        remote.run("quick")
    network.stall(0)  # End the stall.
    wait_for(remote)


def wait_for(session: PoolSession) -> None:
    """Retry a query until the session has a connection."""
    give_up_at = time.monotonic() + 20
    while time.monotonic() < give_up_at:
        with suppress(Unavailable):
            session.run("quick")
            return
    pytest.fail("The pool did not connect to an available server.")


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="requires TCP_USER_TIMEOUT")
def test_connections_use_tcp_keepalives(remote: PoolSession) -> None:
    """Keepalives detect a lost server even on an idle connection."""
    with remote.borrow() as connection, socket.socket(fileno=os.dup(connection.fileno())) as tcp:
        assert tcp.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert 0 < tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) <= 60
        assert 0 < tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) <= 60_000


def test_idle_in_transaction_timeout_raises_unavailable(
    postgres_server: PostgresServer,
) -> None:
    session = PoolSession(postgres_server.parameters, PoolOptions(size=1))
    before = session.run("quick")
    with pytest.raises(Unavailable), session.transaction() as transaction:  # noqa: PT012
        transaction.run("quick")
        transaction.connection.execute("SET idle_in_transaction_session_timeout = 50")
        select.select([transaction.connection], [], [], 30)  # Wait for the server to disconnect.
        transaction.run("quick")
    assert session.run("quick") != before
    session.close()


@pytest.mark.parametrize("names", [["slow"], ["quick", "slow", "quick"]], ids=["statement", "pipeline"])
def test_transaction_timeout_is_a_timeout(postgres_server: PostgresServer, names: list[str]) -> None:
    with closing(PoolSession(postgres_server.parameters, PoolOptions(size=1))) as session:
        with session.borrow() as connection:
            if connection.info.server_version < 170000:
                pytest.skip("transaction_timeout needs PostgreSQL 17.")
            connection.execute("SET transaction_timeout = 200")
        with pytest.raises(StatementTimeout, match="transaction timeout"):
            session.run(*names) if len(names) == 1 else session.run_together(names, {})
        assert session.run("quick")


def test_one_lost_connection_discards_the_others(
    postgres_server: PostgresServer, network: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failover can silently break them all. Discovering that one by one would prolong the outage."""
    monkeypatch.setattr(bounded, "GRACE_S", 1.5)
    params = {**postgres_server.parameters, "host": "127.0.0.1", "port": str(network.port)}
    session = PoolSession(params, PoolOptions(size=4, statement_timeout_s=2))
    with ExitStack() as stack:
        transactions = [stack.enter_context(session.transaction()) for _ in range(4)]
        pids = [transaction.run("quick")[0][0] for transaction in transactions]
    network.leave_half_open(60)
    with pytest.raises(Unavailable):
        session.run("quick")
    assert session.run("quick")[0][0] not in pids
    session.close()


def test_exceeded_server_limit_is_not_an_outage(
    session: PoolSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Acks are retried during an outage, but this statement can never succeed."""
    text = "SELECT " + ", ".join(["1"] * 1665)  # PostgreSQL allows 1,664 columns (error class 54).
    monkeypatch.setattr(pipeline, "numbered_statement", lambda name: (text, ()))
    with pytest.raises(StorageError) as caught:
        session.run("wide")
    assert not isinstance(caught.value, Unavailable)


def test_terminated_idle_connection_is_replaced_without_an_error(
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


def test_exhausted_pool_error_names_pool_size(postgres_server: PostgresServer) -> None:
    session = PoolSession(postgres_server.parameters, PoolOptions(size=1, connect_timeout_s=0.5))
    wait_for(session)
    with (
        session.transaction(),
        pytest.raises(Unavailable, match='"pool_size"'),
    ):
        session.run("quick")
    session.close()


def test_reconnects_back_off_if_the_server_disconnects_after_login() -> None:
    """A server that is shutting down behaves this way, as does a proxy without a server."""
    login_response = b"R\0\0\0\x08\0\0\0\0" + b"Z\0\0\0\x05I"
    calls = []

    def serve(listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                caller, _ = listener.accept()
                calls.append(caller.recv(10_000))
                caller.sendall(login_response)
                caller.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        params = {"host": "127.0.0.1", "port": listener.getsockname()[1], "user": "u", "sslmode": "disable"}
        session = PoolSession(params, PoolOptions(size=1, prepare=False, connect_timeout_s=2))
        with pytest.raises(Unavailable, match="closed the connection"):
            session.run("quick")
        session.close()
        listener.shutdown(socket.SHUT_RDWR)
    assert len(calls) < 10


def test_read_only_connection_is_replaced(session: PoolSession, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a failover, the former primary may keep its connections open."""
    monkeypatch.setattr(
        pipeline,
        "numbered_statement",
        {"write": ("CREATE TABLE t ()", ()), "quick": ("SELECT pg_backend_pid()", ())}.get,
    )
    before = session.run("quick")
    with session.transaction() as transaction:
        transaction.connection.execute("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY")
    with pytest.raises(Unavailable, match="read-only"):
        session.run("write")
    assert session.run("quick") != before


@pytest.fixture(params=[True, False], ids=["pipeline", "old libpq"])
def numbers(request: pytest.FixtureRequest, session: PoolSession, monkeypatch: pytest.MonkeyPatch) -> None:
    """Statements on a temporary table, whose unique constraint is checked at commit."""
    texts = {
        "create": ("CREATE TEMPORARY TABLE numbers (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)", ()),
        "add": ("INSERT INTO numbers VALUES (10 / $1::int) RETURNING n", ("n",)),
        "list": ("SELECT n FROM numbers ORDER BY n", ()),
        "invalid": ("SELECT missing FROM numbers", ()),
        "slow": ("SELECT pg_sleep(20)", ()),
    }
    monkeypatch.setattr(pipeline, "numbered_statement", texts.get)
    monkeypatch.setattr(BoundedConnection, "can_pipeline", request.param)
    session.run("create")


@pytest.mark.usefixtures("numbers")
def test_queued_statements_run_in_order(session: PoolSession) -> None:
    with session.transaction() as transaction:
        first = transaction.send("add", {"n": 1})
        second = transaction.send("add", {"n": 2})
        assert transaction.run("list") == [(5,), (10,)]
        last = transaction.send("add", {"n": 5})
    assert (first(), second(), last()) == ([(10,)], [(5,)], [(2,)])
    assert session.run("list") == [(2,), (5,), (10,)]


@pytest.mark.usefixtures("numbers")
@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize(
    ("name", "n", "message"),
    [
        ("add", 0, "division by zero"),
        ("add", 1, "duplicate"),
        ("invalid", 0, "missing"),
        ("slow", 0, "cancel"),
    ],
)
def test_failure_of_a_queued_statement_rolls_everything_back(
    session: PoolSession, has_begun: bool, name: str, n: int, message: str
) -> None:
    def operation(transaction: Transaction) -> None:
        (transaction.run if has_begun else transaction.send)("add", {"n": 1})
        transaction.send(name, {"n": n})
        transaction.send("list")

    with pytest.raises(BelayError, match=message):
        atomically(session, operation)
    assert session.run_together(["add", "list"], {"n": 2}) == [[(5,)], [(5,)]]


@pytest.mark.usefixtures("numbers")
def test_transaction_cannot_commit_after_a_suppressed_error(session: PoolSession) -> None:
    def operation(transaction: Transaction) -> None:
        transaction.send("add", {"n": 1})
        with suppress(psycopg.Error):
            transaction.run("add", {"n": 0})

    with pytest.raises(Unavailable, match="earlier statement"):
        atomically(session, operation)
    assert session.run("list") == []
