"""RPC errors say what was found, in which journal, what to do, and whether the request was sent."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from django_belay.contract.job import NewJob
from django_belay.exceptions import StorageError, Unavailable
from django_belay.storage.journal.rpc import connection, dispatcher, handshake
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.frames import REQUEST_BYTES, TooMuch
from django_belay.storage.journal.rpc.owner import Owner

from .owner_faults_helpers import NOW, OPTIONS, is_stopped
from .owners import Owners, managed_owners
from .owners_helpers import add, ids
from .waiting import wait_until

NOT_SENT = "The insert_marked() request was not sent."
UNCERTAIN = "The insert_marked() request may or may not have been applied."


@pytest.fixture
def journal(tmp_path: Path) -> JournalDirectory:
    return JournalDirectory(tmp_path / "belay")


@pytest.fixture
def store(journal: JournalDirectory) -> Iterator[RemoteStore]:
    """A client that cannot start an owner."""
    with closing(RemoteStore(Connector(journal, start=None), timeout_s=30.0)) as store:
        yield store


@pytest.fixture
def owners(journal: JournalDirectory) -> Iterator[Owners]:
    with managed_owners(journal.directory) as owners:
        owners.start()
        owners.pid()
        yield owners


@pytest.fixture
def local_owner(journal: JournalDirectory) -> Iterator[Owner]:
    with Owner.open(journal, OPTIONS, now=NOW) as owner:
        owner.start()
        yield owner


def get_message(call: Callable[[], object], expected: type[Exception] = Unavailable) -> str:
    with pytest.raises(expected) as caught:
        call()
    assert type(caught.value) is expected
    return str(caught.value)


def test_no_owner(journal: JournalDirectory, store: RemoteStore) -> None:
    assert get_message(lambda: add(store)) == (
        f"No process is serving the journal at {journal.directory}, and this process cannot start one. "
        f"Run 'manage.py belay_worker' or 'manage.py belay_journal serve'. {NOT_SENT}"
    )


def test_owner_killed_during_a_write(
    owners: Owners, store: RemoteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The failure to reconnect must not hide that the previous owner received the request."""
    add(store)
    receive = connection.Connection.receive

    def kill_before_response(self: connection.Connection, *, timeout_s: float) -> Any:
        monkeypatch.undo()
        receive(self, timeout_s=timeout_s)  # Discard the response, as if it had never been written.
        owners.wait_for_exit(owners.kill())
        return receive(self, timeout_s=timeout_s)

    monkeypatch.setattr(connection.Connection, "receive", kill_before_response)
    message = get_message(lambda: add(store))
    assert f"journal at {owners.journal_dir.directory}" in message
    assert message.endswith(UNCERTAIN)
    assert "not sent" not in message
    assert get_message(lambda: add(store)).endswith(NOT_SENT)


def test_suspended_owner(owners: Owners, store: RemoteStore) -> None:
    add(store)
    store._pool.timeout_s = 0.1
    pid = owners.kill(signal.SIGSTOP)
    try:
        wait_until(lambda: is_stopped(pid))
        messages = [get_message(lambda: add(store)) for _ in range(2)]
    finally:
        owners.processes[0].send_signal(signal.SIGCONT)
    owner = f"The owner of the journal at {owners.journal_dir.directory} (process {pid})"
    advice = "Check whether it is suspended, overloaded or blocked on the disk, then try again."
    assert messages == [
        f"{owner} did not respond to insert_marked() within 0.1 s. {advice} {UNCERTAIN}",
        f"{owner} did not respond to a new connection. {advice} {NOT_SENT}",
    ]


def test_deadline_shortens_the_timeout(owners: Owners, store: RemoteStore) -> None:
    add(store)
    hurried = store.with_deadline(time.monotonic() - 1)
    assert get_message(lambda: add(hurried)).endswith(f"is responding too slowly. {NOT_SENT}")
    pid = owners.kill(signal.SIGSTOP)
    try:
        wait_until(lambda: is_stopped(pid))
        message = get_message(lambda: add(store.with_deadline(time.monotonic() + 1.99)))
    finally:
        owners.processes[0].send_signal(signal.SIGCONT)
    assert re.search(r"did not respond to insert_marked\(\) within [01]\b", message)
    assert add(store)  # The original client has no deadline.


@pytest.mark.parametrize(("name", "value"), [("PROTOCOL", 99), ("__version__", "99.0")])
def test_protocol_mismatch(
    owners: Owners, store: RemoteStore, monkeypatch: pytest.MonkeyPatch, name: str, value: object
) -> None:
    monkeypatch.setattr(handshake, name, value)
    message = get_message(lambda: add(store))
    assert message.startswith(f"The owner of the journal at {owners.journal_dir.directory} (process ")
    assert f"the client (version {handshake.__version__!r}) uses protocol {handshake.PROTOCOL}," in message
    assert message.endswith(f"start them all with the same version of django-belay. {NOT_SENT}")


def test_oversized_request(journal: JournalDirectory, store: RemoteStore) -> None:
    job = NewJob(kind="k", input={"text": "x" * REQUEST_BYTES})
    message = get_message(lambda: store.insert_jobs([job], now=NOW), TooMuch)
    assert message.startswith(f"A request to the journal at {journal.directory} is 16,777,")
    assert message.endswith(f"store large data elsewhere and pass a reference to it. {NOT_SENT}")


def test_oversized_response(local_owner: Owner, store: RemoteStore, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(10):
        add(store)
    monkeypatch.setattr(dispatcher, "RESPONSE_BYTES", 1000)
    message = get_message(lambda: ids(store), StorageError)
    assert message.startswith(
        f"The response to scan_jobs() from the journal at {local_owner.journal_dir.store}"
    )
    assert "but the limit is 1,000. Use smaller batches" in message
