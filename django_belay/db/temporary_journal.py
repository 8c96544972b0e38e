"""The journal equivalent of Django's test database: a temporary journal for each test process.

It is created on first use, rolled back with the transactions of a ``TestCase``, and emptied by ``flush``.
The configured journal is never opened.
"""

import atexit
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from threading import RLock
from typing import Any, NoReturn

import orjson
from django.db import connections
from django.db.models.signals import post_migrate

from django_belay import conf
from django_belay._compat.django import list_test_blocks
from django_belay._platform import processes
from django_belay.contract.job import JSON, NewJob
from django_belay.contract.json_value import dump_jsonb, loads
from django_belay.db import temporary_directories
from django_belay.db.journal import JournalClient
from django_belay.db.outbox.steps import atomic_step
from django_belay.db.store_client import Call, StoreClient
from django_belay.deferred import list_pending_writes
from django_belay.exceptions import ConfigurationError
from django_belay.storage.base import Inserted, Listener, Storage
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.index.direct import DirectIndex
from django_belay.storage.journal.rollups import JournalRollups
from django_belay.storage.journal.rpc.operations import OPERATIONS
from django_belay.storage.journal.store.store import JournalStore


class _CopyingStore(JournalStore):
    """A store that copies payloads through JSON, as sending them to and from a journal owner would."""

    atomic_step = staticmethod(atomic_step)

    def insert_jobs(self, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted]:
        return super().insert_jobs([_copy_job(job) for job in jobs], now=now)

    def insert_reserved(self, jobs: Sequence[NewJob], ids: Sequence[int], *, now: datetime) -> list[Inserted]:
        return super().insert_reserved([_copy_job(job) for job in jobs], ids, now=now)

    def insert_members(
        self, jobs: Sequence[NewJob], ids: Sequence[int], *, workflow_id: str, now: datetime
    ) -> list[Inserted]:
        members = [_copy_job(job) for job in jobs]
        return super().insert_members(members, ids, workflow_id=workflow_id, now=now)

    def put_signal(
        self, scope: str, name: str, payload: JSON, *, to_job: bool = False, now: datetime
    ) -> list[int]:
        return super().put_signal(scope, name, _copy_json(payload), to_job=to_job, now=now)

    def append_event(self, job_id: int, payload: JSON, *, now: datetime) -> int:
        return super().append_event(job_id, _copy_json(payload), now=now)


def _copy_result(name: str) -> Callable[..., Any]:
    """Return a method that copies an operation's result, so that its caller can't change the stored rows."""
    codec = OPERATIONS[name].result_codec

    def call(self: JournalStore, /, *args: Any, **kwargs: Any) -> Any:
        result = getattr(super(_CopyingStore, self), name)(*args, **kwargs)
        return codec.from_json(orjson.loads(orjson.dumps(codec.to_json(result))))

    return call


# The methods that the class overrides return no payloads.
for _name in OPERATIONS.keys() - vars(_CopyingStore).keys():
    setattr(_CopyingStore, _name, _copy_result(_name))


def _copy_job(job: NewJob) -> NewJob:
    return replace(job, input=_copy_json(job.input), meta=_copy_json(job.meta))


def _copy_json(value: Any) -> Any:
    return loads(dump_jsonb(value, path="value"))


@dataclass(frozen=True, slots=True)
class _Savepoint:
    """A ``TestCase`` atomic block and the copy of the journal to restore after it (``None`` if empty)."""

    connection: Any
    block: object
    copy: Path | None


class _TemporaryJournal:
    def __init__(self) -> None:
        self.detach()

    def detach(self) -> None:
        """Start without a journal. A forked test process must not touch that of its parent."""
        self._lock = RLock()
        self._store: JournalStore | None = None
        self._directory: Path | None = None
        self._index: DirectIndex | None = None
        self._savepoints: list[_Savepoint] = []
        self._is_saving = False

    def store(self) -> JournalStore:
        """Return the store, creating it on first use."""
        with self._lock:
            self._roll_back_exited_blocks()
            if not self._is_saving:
                self._save_for_new_blocks()
            if self._store is None:
                self._directory = self._directory or temporary_directories.create()
                self._store = _open(self._directory / "store")
            return self._store

    def _roll_back_exited_blocks(self) -> None:
        """Django sends no signal when a test finishes, so the next use of the journal rolls it back."""
        while self._savepoints:
            last = self._savepoints[-1]
            if any(block is last.block for block, _ in list_test_blocks(last.connection)):
                break
            self._replace(self._savepoints.pop().copy)

    def _save_for_new_blocks(self) -> None:
        journal = conf.get().journal
        connection: Any = connections[journal.transaction_alias if journal else "default"]
        known = [savepoint.block for savepoint in self._savepoints]
        for block, sid in list_test_blocks(connection):
            if block not in known:
                # An enclosing block is known if setUpTestData() used the journal.
                copy = self._copy(connection, sid) if known else None
                self._savepoints.append(_Savepoint(connection, block, copy))

    def _copy(self, connection: Any, sid: str | None) -> Path | None:
        """Copy the journal, including the writes that were deferred before the savepoint ``sid``."""
        self._is_saving = True
        try:
            for write in list_pending_writes(connection, outside=sid):
                write.run()
        finally:
            self._is_saving = False
        if self._directory is None:
            return None
        copy = temporary_directories.create()
        # On Windows, copy2() may fail for a file that is open for writing.
        shutil.copytree(self._directory / "store", copy / "store", copy_function=shutil.copy)
        return copy

    def directory(self) -> Path:
        """Return the journal's directory, creating the journal on first use."""
        self.store()
        assert self._directory is not None
        return self._directory

    def index(self) -> Path:
        """Return the path of the inspection index, which every later write updates synchronously."""
        store = self.store()
        with self._lock:
            assert self._directory is not None
            path = self._directory / "index.sqlite3"
            if self._index is None:
                self._index = DirectIndex(store, path)
            return path

    def finish_test(self) -> None:
        """Discard the journal, unless a test transaction is open and will roll it back."""
        with self._lock:
            self._roll_back_exited_blocks()
            if not self._savepoints:
                self._replace(None)

    def reset(self) -> None:
        """Delete the journal and its savepoints. The next use creates an empty journal."""
        with self._lock:
            while self._savepoints:
                self._replace(self._savepoints.pop().copy)
            self._replace(None)

    def _replace(self, directory: Path | None) -> None:
        if self._index is not None:
            self._index.close()
        if self._store is not None:
            self._store.close()
        if self._directory is not None:
            shutil.rmtree(self._directory, ignore_errors=True)
        self._index, self._store, self._directory = None, None, directory


class UseTemporary:
    """Runs calls on the current test's store, for callers such as commands that close their storage."""

    def run[T](self, call: Call[T]) -> T:
        return call.run_on(_journal.store())

    def listener(self) -> Listener | None:
        return _journal.store().listener()

    def close(self) -> None:
        """Keep the store open for the rest of the test."""


class _TemporaryClient(JournalClient):
    outbox = None  # It would add queries that tests count or forbid.

    @property
    def storage(self) -> JournalStore:
        return _journal.store()

    def is_test_only(self, job_id: int) -> bool:
        return self.session.is_in_tests_transaction()


_journal = _TemporaryJournal()
finish_test = _journal.finish_test


def storage_for_client() -> JournalClient:
    return _TemporaryClient().catch_up()


def storage_for_worker(**_: Any) -> Storage:
    return StoreClient(UseTemporary())


def storage_for_supervisor() -> NoReturn:
    raise ConfigurationError(
        "Cannot start a worker in this test, because other processes cannot access the test's temporary "
        "journal. Run the jobs with django_belay.testing.drain() instead."
    )


def rollup_store(_storage: object) -> JournalRollups:
    return JournalRollups(_journal.directory())


def index_path(_configured: Path) -> Path:
    if conf.get_for_checks().journal is not None:
        storage_for_client()  # Applies the writes of atomic() blocks that exited inside a TestCase.
    return _journal.index()


def database_tie() -> None:
    """Return no tie, because the journal does not outlive the test database."""


def describe_absent_owner() -> str:
    return ""


def _reset_on_flush(**arguments: Any) -> None:
    if "plan" not in arguments:  # migrate sends the same signal, with a plan
        _journal.reset()


post_migrate.connect(_reset_on_flush, dispatch_uid=__name__)
atexit.register(_journal.reset)
processes.register_at_fork(after_in_child=_journal.detach)


def _open(root: Path) -> JournalStore:
    path = str(root.resolve())
    if not root.exists():
        create_store(path, now_ms=0, retention=Retention(), durability="write", validated_filesystem=True)
    options = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
    return _CopyingStore(open_journal(path, options), now=conf.clock().now())
