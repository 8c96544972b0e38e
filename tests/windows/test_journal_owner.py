"""The journal's owner, its clients and the transport between them."""

import os
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime

import psutil
import pytest

from django_belay._platform import permissions, sockets
from django_belay.conf import JOURNAL
from django_belay.engine.processes.launcher import IDLE_EXIT_VARIABLE
from django_belay.exceptions import JournalLocked, Unavailable
from django_belay.management.journal_access import release_idle_owner
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc import directory, peer
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connection import Connection, ConnectionLost
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory, StartupStatus
from django_belay.storage.journal.rpc.frames import REQUEST_BYTES, encode_frame
from django_belay.storage.journal.rpc.handshake import WriteSettings, build_hello
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions

from .project import only_sqlite, until

JOBS = """
from django.core.management import call_command

@job
def record(value: str) -> None:
    note(value)
"""
QUERYING_APP = """
import warnings
from django.apps import AppConfig
from django.db import connection

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        with warnings.catch_warnings(action="ignore"):
            connection.introspection.table_names()
"""


@pytest.fixture
def journal(tmp_path):
    return JournalDirectory(tmp_path / "journal")


def open_owner(journal):
    return Owner.open(journal, OwnerOptions(durability="write"), now=datetime.now(UTC))


@pytest.fixture
def owner(journal):
    with open_owner(journal) as owner:
        owner.start()
        yield owner


def client_of(journal):
    return closing(RemoteStore(Connector(journal, start=None), timeout_s=30))


def count_jobs(journal):
    with client_of(journal) as client:
        return len(client.list_jobs(JobFilter(), limit=10))


def connect_without_secret(journal):
    with journal.connect(30) as connection:
        return socket.create_connection(("127.0.0.1", connection.peer_port), 30)


def read_to_end(connection):
    received = b""
    with suppress(ConnectionError):
        while data := connection.recv(4096):
            received += data
    return received


def create_shared_directory(path):
    path.mkdir()
    if not permissions.exposes_files(path):  # Under Wine, it already does.
        subprocess.run(["icacls", path, "/grant", "*S-1-1-0:(OI)(CI)R"], check=True)
    assert permissions.exposes_files(path)


def journal_of(project):
    return JournalDirectory(project.path / "db.sqlite3.belay")


def test_there_is_one_owner(journal, owner):
    assert journal.find_owner() == os.getpid()
    with pytest.raises(JournalLocked):
        open_owner(journal)
    owner.close()
    assert not journal.has_owner()
    shutil.rmtree(journal.directory)  # No file is left open.


def test_client_without_the_secret_receives_nothing(journal, owner):
    hello = encode_frame(build_hello("0" * 32, "calls", WriteSettings()), limit=REQUEST_BYTES)
    for data in (hello, bytes(32)):
        with connect_without_secret(journal) as connection:
            connection.sendall(data)
            assert read_to_end(connection) == b""


def test_listener_without_the_secret_receives_no_handshake(journal):
    with journal.listen() as listener, ThreadPoolExecutor() as pool:
        options = {"client": "0" * 32, "role": "calls", "write_settings": WriteSettings(), "timeout_s": 5}
        result = pool.submit(Connection, journal.connect(30), **options)
        with listener.accept()[0] as connection:
            connection.sendall(connection.recv(32))
            assert read_to_end(connection) == b""
        with pytest.raises(ConnectionLost, match="did not authenticate"):
            result.result()


def test_silent_connections_neither_block_clients_nor_count_as_them(journal, owner, monkeypatch):
    monkeypatch.setattr(peer, "HANDSHAKE_TIMEOUT_S", 600)
    with ExitStack() as stack:
        for _ in range(520):  # More than select() takes.
            stack.enter_context(connect_without_secret(journal)).sendall(b"x")
        assert owner._server.clients == 0
        stack.enter_context(client_of(journal)).read_cursors()
        assert len(owner._server._peers) <= 510  # Some builds of Python raise the limit of select().
    assert owner.failure is None


def test_too_many_clients_are_rejected(journal, owner, monkeypatch):
    monkeypatch.setattr(sockets, "MAX_CONNECTIONS", 65)
    with client_of(journal) as first, client_of(journal) as second:
        first.read_cursors()
        with pytest.raises(Unavailable, match="too many connections"):
            second.read_cursors()


def test_copied_run_directory_leads_to_no_owner(journal, owner, tmp_path):
    copy = JournalDirectory(tmp_path / "copy")
    shutil.copytree(journal.run, copy.run, copy_function=shutil.copyfile)  # Wine cannot run copy2().
    (copy.run / "owner.sock").touch()
    assert not copy.has_owner()
    with open_owner(copy) as other, client_of(copy) as client:
        other.start()
        client.read_cursors()
        assert (owner._server.clients, other._server.clients) == (0, 1)


def test_existing_directories_become_private(journal):
    for path in (journal.directory, journal.run):
        create_shared_directory(path)
    journal.prepare()
    assert not permissions.exposes_files(journal.directory)
    assert not permissions.exposes_files(journal.run)


def test_ids_are_taken_once(journal):
    with ThreadPoolExecutor(4) as pool:
        ids = sorted(pool.map(lambda _: journal.take_ids(1, 1), range(100)))
    assert ids == list(range(ids[0], ids[0] + 100))
    assert (journal.run / "ids").read_bytes() == b"%016d\n" % ids[-1]


def test_readers_do_not_stop_an_owner_from_starting(journal, monkeypatch):
    monkeypatch.setattr(directory, "LOG_BYTES", -1)
    os.close(journal.open_log())
    status = StartupStatus(journal)
    status.publish("reading the store")
    with journal.log.open("rb"), (journal.run / "owner.json").open("rb"):
        os.close(journal.open_log())
        status.clear()
    assert journal.read_startup_status() is None


@only_sqlite
def test_started_owner_is_detached_and_loses_nothing_when_killed(project):
    project.create(JOBS, migrate=False)
    journal = journal_of(project)
    project.environment[IDLE_EXIT_VARIABLE] = "600"
    # Without migrations there is no outbox, so only the journal has the jobs.
    starter = project.start(
        "shell", "-c", "from shop.jobs import *; record.enqueue('a'); print('done'); wait_for('never')"
    )
    starter.expect("done")
    first = psutil.Process(project.until(journal.find_owner))
    starter.ctrl_c()
    starter.wait()
    assert count_jobs(journal) == 1

    first.kill()
    until(lambda: not journal.has_owner())
    command = [sys.executable, "manage.py", "shell", "-c", "from shop.jobs import *; record.enqueue('b')"]
    # This would wait for the new owner to exit if it had inherited the pipes.
    subprocess.run(command, cwd=project.path, env=project.environment, capture_output=True, check=True)
    assert count_jobs(journal) == 2
    assert journal.log.read_text("utf-8").count(f"is serving the journal {journal.directory}") == 2

    release_idle_owner(journal.store)
    project.until(lambda: not project.processes())


@only_sqlite
def test_database_can_be_recreated_while_served_and_ctrl_c_stops_the_owner(project):
    def delete_database():
        with suppress(PermissionError):  # The owner opens it briefly to read the outbox.
            (project.path / "db.sqlite3").unlink()
            return True

    project.create(JOBS, migrate=False)
    project.write("shop/apps.py", QUERYING_APP)
    server = project.start("belay_journal", "serve")
    server.expect("is serving")
    project.python("call_command('migrate'); record.enqueue('old')")
    project.until(delete_database)
    output = project.python("""
        from django.db import transaction
        from django_belay.exceptions import Unavailable
        call_command("migrate")
        try:
            record.enqueue("rejected")
        except Unavailable as error:
            print(error)
        call_command("belay_journal", "adopt", "--discard-jobs")
        with transaction.atomic():
            record.enqueue("new")
    """)
    assert "was deleted or replaced" in output
    server.ctrl_c()
    assert server.wait() == 0, server.output()
    project.manage("belay_worker", "--until-empty")
    assert project.notes() == ["new"]


def test_only_the_deployment_check_warns(project):
    project.create(JOBS, migrate=False)
    journal_of(project).prepare()
    output = project.python("call_command('check'); call_command('check', deploy=True)")
    assert output.startswith("System check identified no issues")
    assert "belay.W044" in output


def test_strict_deployment_check_fails_only_for_a_journal(project, database):
    project.create(JOBS, migrate=False, ALERTS=False)
    code = 1 if database == "sqlite" else 0
    assert "belay.W044" in project.manage(
        "check", "--deploy", "--tag=belay", "--fail-level=WARNING", code=code
    )


@only_sqlite
def test_directory_with_other_files_keeps_its_permissions_and_is_reported(project, journal):
    create_shared_directory(journal.directory)
    (journal.directory / "photo.jpg").touch()
    journal.prepare()
    assert not permissions.exposes_files(journal.run)
    options = {"directory": str(journal.directory), "durability": "write"}
    project.create(migrate=False, STORAGE={"BACKEND": JOURNAL, "OPTIONS": options})
    assert "belay.W009" in project.manage("check")


@only_sqlite
def test_client_waits_for_an_owner_that_starts_slowly(project):
    project.create(JOBS, "import sys, time; time.sleep(11 if 'serve' in sys.argv else 0)", migrate=False)
    assert project.python("print(record.enqueue('a').state)").endswith("ready")
