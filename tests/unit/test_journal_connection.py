"""Journal clients that use a running owner, or become the owner instead of starting a process."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

import pytest
from django.apps import apps

from django_belay import conf
from django_belay.contract.job import NewJob
from django_belay.db import journal, journal_connection
from django_belay.db.journal_connection import OpenPerCall, TakeOver, WaitForOwner, journal_directory
from django_belay.db.store_client import StoreClient
from django_belay.exceptions import Unavailable
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc import connector, maintenance
from django_belay.storage.journal.store.store import JournalOperations
from tests.crash.waiting import wait_until

NOW = datetime(2030, 1, 1, tzinfo=UTC)


@pytest.fixture
def options(tmp_path: Path) -> conf.JournalOptions:
    return conf.JournalOptions(directory=str(tmp_path / "belay"), durability="write", auto_serve=False)


@pytest.fixture
def client(options: conf.JournalOptions) -> Iterator[StoreClient]:
    with closing(StoreClient(OpenPerCall(options))) as client:
        yield client


def test_client_owns_the_store_for_one_operation(client: StoreClient, options: conf.JournalOptions) -> None:
    [inserted] = client.insert_jobs([NewJob(kind="k")], now=NOW)
    assert not journal_directory(options).is_locked()
    assert [job.id for job in client.list_jobs(JobFilter(), limit=9)] == [inserted.job_id]


def test_client_takes_over_when_the_owner_exits_during_a_call(
    client: StoreClient, options: conf.JournalOptions
) -> None:
    ids = [result.job_id for result in client.insert_jobs([NewJob(kind="k")], now=NOW)]
    journal_dir = journal_directory(options)
    listener = journal_dir.listen()

    def exit_without_responding() -> None:
        for _ in ("probe", "request"):
            listener.accept()[0].close()
        listener.close()
        journal_dir.remove_socket()

    thread = threading.Thread(target=exit_without_responding)
    thread.start()
    ids += [result.job_id for result in client.insert_jobs([NewJob(kind="k")], now=NOW)]
    thread.join()
    assert [job.id for job in client.list_jobs(JobFilter(), limit=9)] == ids[::-1]
    assert not journal_dir.is_locked()


def test_supervisor_listener_reconnects_to_the_next_owner(
    options: conf.JournalOptions,
) -> None:
    with closing(StoreClient(TakeOver(options))) as store, closing(store.listener()) as listener:
        assert listener.wait(5.0) is None  # None means that notifications may have been missed.
        owner = store.policy._owner
        assert owner is not None
        owner._fail(OSError("the disk is gone"))
        assert owner.stopped.wait(10.0)
        store.insert_jobs([NewJob(kind="k")], now=NOW)
        assert None in (listener.wait(1.0) for _ in range(30))


def test_client_does_not_recreate_a_missing_store(client: StoreClient, options: conf.JournalOptions) -> None:
    client.insert_jobs([NewJob(kind="k")], now=NOW)
    directory = journal_directory(options).directory
    directory.rename(directory.with_name("elsewhere"))
    with pytest.raises(Unavailable, match="no longer exists"):
        client.insert_jobs([NewJob(kind="k")], now=NOW)
    assert not directory.exists()


def test_supervisor_does_not_recreate_a_missing_store(
    options: conf.JournalOptions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "_CHECK_INTERVAL_S", 0.01)
    with closing(StoreClient(TakeOver(options))) as store:
        owner = store.policy._owner
        assert owner is not None
        journal_dir = journal_directory(options)
        journal_dir.directory.rename(journal_dir.directory.with_name("elsewhere"))
        assert owner.stopped.wait(10.0)
        with pytest.raises(Unavailable, match="no longer exists"):
            store.insert_jobs([NewJob(kind="k")], now=NOW)
        assert not journal_dir.store.exists()


def test_pinned_view_outlives_the_operation_that_created_it(client: StoreClient) -> None:
    [inserted] = client.insert_jobs([NewJob(kind="k")], now=NOW)
    view = client.pinned_to([client.get_job(inserted.job_id)])
    client.append_event(inserted.job_id, "later", now=NOW)
    assert [event.payload for event in view.list_events(inserted.job_id)] == ["later"]


def test_pinned_view_of_a_supervisor_outlives_its_owner(options: conf.JournalOptions) -> None:
    with closing(StoreClient(TakeOver(options))) as store:
        view, owner = store.pinned_to([]), store.policy._owner
        owner._fail(OSError("the disk is gone"))
        assert owner.stopped.wait(10.0)
        [inserted] = store.insert_jobs([NewJob(kind="k")], now=NOW)
        assert view.get_job(inserted.job_id).kind == "k"


def test_threads_that_connect_at_once_share_one_store(settings, options, monkeypatch) -> None:
    settings.BELAY = {"STORAGE": {"BACKEND": conf.JOURNAL, "OPTIONS": {"directory": options.directory}}}
    both = threading.Barrier(2, timeout=20)
    monkeypatch.setattr(journal_connection, "auto_serve_blocker", lambda _: str(both.wait()))
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda _: journal.JournalClient().storage, range(2))
    assert first is second


def test_only_the_dedicated_owner_opens_the_store(options, monkeypatch, caplog) -> None:
    monkeypatch.setattr(journal_connection, "REQUEST_TIMEOUT_S", 0.3)
    monkeypatch.setattr(connector, "RESTART_S", 0.01)
    options = replace(options, auto_serve=True, dedicated_owner=True)
    journal_dir = journal_directory(options)
    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(TakeOver, options)
        wait_until(lambda: "Waiting for the journal's dedicated owner" in caplog.text or starting.done())
        with journal_connection.try_serve(journal_dir, options):
            supervised = StoreClient(starting.result())
    for store in (supervised, StoreClient(OpenPerCall(options)), StoreClient(WaitForOwner(options))):
        with closing(store), pytest.raises(Unavailable, match=r"Run 'manage\.py belay_journal serve'"):
            store.insert_jobs([NewJob(kind="k")], now=NOW)


def test_call_waits_for_the_dedicated_owner(options) -> None:
    options = replace(options, dedicated_owner=True)
    with closing(StoreClient(OpenPerCall(options))) as client, ThreadPoolExecutor(1) as pool:
        call = pool.submit(client.insert_jobs, [NewJob(kind="k")], now=NOW)
        with pytest.raises(TimeoutError):
            call.result(0.1)
        with journal_connection.try_serve(journal_directory(options), options) as owner:
            assert owner.storage.get_job(call.result()[0].job_id).kind == "k"


def test_every_operation_is_known_by_its_name() -> None:
    """``Call`` finds an operation by the name of its function, which a decorator or an alias could change."""
    for name, method in inspect.getmembers(JournalOperations, inspect.isfunction):
        assert name.startswith("_") or method.__name__ == name


@pytest.fixture
def configure(settings, options, monkeypatch):
    """Return a function that configures the journal and returns its client, which must start no owner."""
    monkeypatch.setattr(journal_connection, "start_detached", lambda _: pytest.fail("Started an owner."))

    def configure(**extra):
        values = {"directory": options.directory, "durability": "write", **extra}
        settings.BELAY = {"STORAGE": {"BACKEND": conf.JOURNAL, "OPTIONS": values}}
        return journal._shared_store()

    return configure


@pytest.mark.parametrize("is_dedicated", [False, True])
def test_owner_serves_its_own_calls_during_setup(configure, monkeypatch, is_dedicated) -> None:
    monkeypatch.setattr("sys.argv", ["manage.py", "belay_journal", "serve"])
    store = configure(dedicated_owner=is_dedicated)
    with patch.object(apps, "ready", False):
        [inserted] = store.insert_jobs([NewJob(kind="k")], now=NOW)
    with journal_connection.early_owners.pop() as owner:
        assert owner.storage.get_job(inserted.job_id).kind == "k"
        wait_until(lambda: not owner._server.clients)


def test_call_during_setup_respects_no_create(configure, options, monkeypatch) -> None:
    monkeypatch.setattr("sys.argv", ["manage.py", "belay_journal", "serve", "--no-create"])
    with patch.object(apps, "ready", False), pytest.raises(Unavailable, match="no longer exists"):
        configure().list_jobs(JobFilter(), limit=1)
    assert not journal_directory(options).store.exists()


def test_owner_does_not_start_an_owner(configure, monkeypatch) -> None:
    monkeypatch.setenv("BELAY_IS_JOURNAL_OWNER", "1")
    assert configure().list_jobs(JobFilter(), limit=1) == []


def test_error_during_setup_names_the_alternatives(configure, monkeypatch) -> None:
    monkeypatch.setattr(journal_connection, "REQUEST_TIMEOUT_S", 0.05)
    store = configure(dedicated_owner=True)
    with patch.object(apps, "ready", False), pytest.raises(Unavailable, match=r"CRONS.*post_migrate"):
        store.list_jobs(JobFilter(), limit=1)


def test_other_thread_leaves_the_store_to_the_serve_command(configure, options, monkeypatch) -> None:
    monkeypatch.setattr("sys.argv", ["manage.py", "belay_journal", "serve"])
    with patch.object(apps, "ready", False), ThreadPoolExecutor(1) as pool:
        assert pool.submit(configure().list_jobs, JobFilter(), limit=1).result() == []
    assert not journal_directory(options).is_locked()
