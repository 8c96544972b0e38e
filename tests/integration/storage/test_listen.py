"""Receiving notifications with LISTEN (§9.2)."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from django_belay.contract.names import channel
from django_belay.contract.notification import Ended, Poke
from django_belay.storage.postgres.listen import PostgresListener
from django_belay.testing.postgres import PostgresServer

pytestmark = pytest.mark.postgres

Connection = psycopg.Connection[Any]


@pytest.fixture
def sender(postgres_server: PostgresServer) -> Iterator[Connection]:
    with psycopg.connect(postgres_server.dsn, autocommit=True) as connection:
        yield connection


@pytest.fixture
def listener(postgres_server: PostgresServer) -> Iterator[PostgresListener]:
    listener = PostgresListener(postgres_server.parameters)
    yield listener
    listener.close()
    listener.wait(0)


def notify(sender: Connection, *payloads: str) -> None:
    with sender.transaction():
        for payload in payloads:
            sender.execute("SELECT pg_notify(%s, %s)", (channel(sender.info.dbname), payload))


def kill_listeners(sender: Connection) -> None:
    sender.execute(
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name = 'belay listen'"
    )


def test_wait_reports_the_connection_and_then_notifications(
    listener: PostgresListener, sender: Connection
) -> None:
    assert listener.wait(5) is None
    assert listener.wait(0) == []
    notify(sender, '{"t":"p","q":"a"}', '{"t":"r","id":7}')
    assert receive(listener, 2) == [Poke("a"), Ended(7)]


def receive(listener: PostgresListener, count: int) -> list[Any]:
    """Collect ``count`` notifications, which may take several calls to ``wait()``."""
    received: list[Any] = []
    give_up_at = time.monotonic() + 10
    while len(received) < count and time.monotonic() < give_up_at:
        received += listener.wait(0.2) or []
    return received


def test_invalid_payloads_are_ignored(listener: PostgresListener, sender: Connection) -> None:
    listener.wait(5)
    notify(sender, "", "{", '{"t":"x"}', '{"t":"p"}', "[1]", '{"t":"p","q":"a"}')
    assert receive(listener, 1) == [Poke("a")]


def test_notification_ends_the_wait_early(listener: PostgresListener, sender: Connection) -> None:
    listener.wait(5)
    started = time.monotonic()
    thread = threading.Timer(0.1, notify, (sender, '{"t":"p","q":"a"}'))
    thread.start()
    assert listener.wait(60) == [Poke("a")]
    assert time.monotonic() - started < 30
    thread.join()


def test_listener_reconnects_after_a_lost_connection(listener: PostgresListener, sender: Connection) -> None:
    listener.wait(5)
    kill_listeners(sender)
    assert listener.wait(0.01) == []
    assert reconnect(listener)
    notify(sender, '{"t":"p","q":"a"}')
    assert receive(listener, 1) == [Poke("a")]


def test_repeated_disconnects_count_as_one_outage(
    listener: PostgresListener, sender: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    """Each reconnection makes every worker process poll, so it must not reset the backoff."""
    for _ in range(3):
        assert reconnect(listener)
        kill_listeners(sender)
        assert listener.wait(0.01) == []
    assert len(caplog.records) == 1


def reconnect(listener: PostgresListener) -> bool:
    give_up_at = time.monotonic() + 20
    while time.monotonic() < give_up_at:
        if listener.wait(0.2) is None:
            return True
    return False


def test_unavailable_server_is_retried_with_backoff(
    closed_port: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    listener = PostgresListener({"host": "127.0.0.1", "port": str(closed_port)})
    tried = []
    connect = psycopg.connect
    monkeypatch.setattr(
        psycopg, "connect", lambda **params: tried.append(time.monotonic()) or connect(**params)
    )
    deadline = time.monotonic() + 30
    while len(tried) < 4 and time.monotonic() < deadline:
        assert listener.wait(0.1) == []
    assert tried[3] - tried[0] >= (0.1 + 0.2 + 0.4) * 0.75  # Jitter shortens a delay by up to 25%.
    assert len(caplog.records) == 1


def test_close_ends_a_wait_in_another_thread(listener: PostgresListener) -> None:
    listener.wait(5)
    results: list[Any] = []
    thread = threading.Thread(target=lambda: results.append(listener.wait(60)))
    thread.start()
    listener.close()
    thread.join(10)
    assert results == [[]]
    assert listener.wait(5) == []


def test_idle_session_timeout_does_not_apply(listener: PostgresListener, sender: Connection) -> None:
    database = sender.info.dbname
    sender.execute(f"ALTER DATABASE {database} SET idle_session_timeout = '100ms'".encode())
    try:
        assert reconnect(listener)
        assert listener.wait(0.5) == []
        sender.execute(f"ALTER DATABASE {database} RESET idle_session_timeout".encode())
        notify(sender, '{"t":"p","q":"a"}')
        assert receive(listener, 1) == [Poke("a")]
    finally:
        sender.execute(f"ALTER DATABASE {database} RESET idle_session_timeout".encode())
