"""Waiting for a job's result, with and without notifications."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connections, transaction

from django_belay._api import listener as listener_module
from django_belay._api import results as results_module
from django_belay.contract.outcome import Succeeded
from django_belay.exceptions import ConfigurationError
from django_belay.storage.postgres.listen import PostgresListener
from django_belay.testing import override_belay
from tests.app import jobs
from tests.integration.manual_worker import ack, claim
from tests.integration.workers import eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.quick]


@pytest.fixture
def registered(monkeypatch: pytest.MonkeyPatch) -> threading.Semaphore:
    """Return a semaphore that is released whenever a waiter registers for notifications."""
    semaphore = threading.Semaphore(0)
    register = listener_module.ResultWaiter._register

    def spy(waiter: Any) -> None:
        register(waiter)
        semaphore.release()

    monkeypatch.setattr(listener_module.ResultWaiter, "_register", spy)
    return semaphore


def start_waiter(wait: Callable[[], Any], results: list[Any]) -> threading.Thread:
    """Call ``wait`` in a new thread, and append its return value or exception to ``results``."""

    def work() -> None:
        try:
            results.append(wait())
        except Exception as error:
            results.append(error)
        finally:
            connections.close_all()

    thread = threading.Thread(target=work)
    thread.start()
    return thread


@pytest.fixture
def listening(monkeypatch: pytest.MonkeyPatch) -> threading.Semaphore:
    """Return a semaphore that is released whenever a connected listener starts to read."""
    semaphore = threading.Semaphore(0)
    wait = PostgresListener.wait

    def spy(listener: PostgresListener, timeout_s: float) -> Any:
        if listener._connection is not None:
            semaphore.release()
        return wait(listener, timeout_s)

    monkeypatch.setattr(PostgresListener, "wait", spy)
    return semaphore


@pytest.fixture
def rare_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll so rarely that a test can only pass if a notification arrives."""
    monkeypatch.setattr(results_module, "LAST_POLL_S", 60.0)
    monkeypatch.setattr(results_module, "FIRST_POLL_S", 30.0)
    monkeypatch.setattr(results_module, "LISTEN_AFTER_S", 0.0)


def test_waiter_sleeps_without_listener() -> None:
    """A busy loop would be expensive, because each poll of a journal without an owner opens the store."""
    shared, waiter = listener_module._SharedListener(), listener_module.ResultWaiter(1, after_s=0.0)
    shared._waiters.append(waiter)
    start = time.monotonic()
    shared.wait(waiter, 0.05)
    assert time.monotonic() - start >= 0.05
    waiter.wakeup.set()
    shared.wait(waiter, 60.0)


@pytest.mark.postgres
@pytest.mark.usefixtures("rare_polls")
def test_notification_wakes_waiter(listening: threading.Semaphore) -> None:
    job = jobs.echo.enqueue(1)
    results: list[Any] = []
    thread = start_waiter(job.result, results)
    assert listening.acquire(timeout=20)
    (claimed,) = claim()
    ack(claimed, Succeeded(b"1"))
    thread.join(20)
    assert results == [1]


@pytest.mark.usefixtures("rare_polls")
def test_all_waiters_are_notified(registered: threading.Semaphore) -> None:
    first, second = jobs.echo.enqueue(1), jobs.echo.enqueue(2)
    results: list[Any] = []
    threads = [start_waiter(job.result, results) for job in (first, second, second)]
    for _ in threads:
        assert registered.acquire(timeout=20)
    for job in claim():
        ack(job, Succeeded(str(job.id).encode()))
    for thread in threads:
        thread.join(20)
    assert sorted(results) == sorted([first.id, second.id, second.id])
    assert listener_module._shared_listener._listener is None
    assert not listener_module._shared_listener._waiters


def gather_results(*handles: Any) -> Any:
    """Await the jobs' results concurrently in a new event loop."""

    async def gather() -> list[Any]:
        try:
            return list(await asyncio.gather(*(handle.aresult() for handle in handles)))
        finally:
            await sync_to_async(connections.close_all)()

    return asyncio.run(gather())


@pytest.mark.postgres
@pytest.mark.usefixtures("rare_polls")
def test_notification_wakes_async_waiters(
    listening: threading.Semaphore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener_module, "READ_TIMEOUT_S", 0.2)
    first, second = jobs.echo.enqueue(1), jobs.echo.enqueue(2)
    results: list[Any] = []
    thread = start_waiter(lambda: gather_results(first, second, second), results)
    assert listening.acquire(timeout=20)
    assert [other.name for other in threading.enumerate()].count("belay-hints") == 1
    for job in claim():
        ack(job, Succeeded(str(job.id).encode()))
    thread.join(20)
    assert results == [[first.id, second.id, second.id]]
    join_background_reader()
    assert listener_module._shared_listener._listener is None


def join_background_reader() -> None:
    for thread in threading.enumerate():
        if thread.name == "belay-hints":
            thread.join(20)


@pytest.mark.usefixtures("rare_polls")
def test_sync_and_async_waiters_share_listener(
    registered: threading.Semaphore, listening: threading.Semaphore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener_module, "READ_TIMEOUT_S", 0.2)
    job = jobs.echo.enqueue(1)
    results: list[Any] = []
    threads = [start_waiter(job.result, results)]
    assert registered.acquire(timeout=20)
    listener = listener_module._shared_listener._listener
    if isinstance(listener, PostgresListener):  # It misses the notifications sent before it has connected.
        assert listening.acquire(timeout=20)
    threads.append(start_waiter(lambda: gather_results(job)[0], results))
    # The third waiter belongs to the background reader.
    eventually(lambda: len(listener_module._shared_listener._waiters) == 3)
    assert listener_module._shared_listener._listener is listener
    (claimed,) = claim()
    ack(claimed, Succeeded(b"1"))
    for thread in threads:
        thread.join(20)
    join_background_reader()
    assert results == [1, 1]


def test_polling_without_notifications(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(results_module, "LISTEN_AFTER_S", 0.0)
    polled = threading.Event()
    wait = listener_module.ResultWaiter.wait

    def spy(waiter: Any, timeout_s: float) -> None:
        polled.set()
        wait(waiter, timeout_s)

    monkeypatch.setattr(listener_module.ResultWaiter, "wait", spy)
    with override_belay(NOTIFY="off"):
        job = jobs.echo.enqueue(1)
        results: list[Any] = []
        thread = start_waiter(lambda: job.result(timeout=30), results)
        assert polled.wait(20)
        for claimed in claim():
            ack(claimed, Succeeded(b"1"))
        thread.join(20)
    assert results == [1]


@pytest.mark.postgres
def test_listener_is_closed_after_last_waiter(monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[Any] = []
    listen = PostgresListener._listen

    def spy(listener: PostgresListener) -> Any:
        opened.append(listen(listener))
        return opened[-1]

    monkeypatch.setattr(PostgresListener, "_listen", spy)
    monkeypatch.setattr(results_module, "LISTEN_AFTER_S", 0.0)
    job = jobs.echo.enqueue(1)

    def connects_before_timeout() -> bool:
        with pytest.raises(TimeoutError):
            job.result(timeout=0.2)
        return bool(opened)

    eventually(connects_before_timeout)
    assert [connection.closed for connection in opened] == [True]


def test_wait_in_transaction_requires_timeout() -> None:
    job = jobs.echo.enqueue(1)
    with transaction.atomic():
        with pytest.raises(ConfigurationError, match="after the atomic"):
            job.result()
        with pytest.raises(ConfigurationError, match="after the atomic"):
            async_to_sync(job.aresult)()


def test_wait_in_transaction_does_not_register(
    registered: threading.Semaphore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(results_module, "LISTEN_AFTER_S", 0.0)
    job = jobs.echo.enqueue(1)
    with transaction.atomic(), pytest.raises(TimeoutError):
        job.result(timeout=0.02)
    assert not registered.acquire(blocking=False)
