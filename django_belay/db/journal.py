"""Connects the journal backend to Django's transactions.

The journal cannot take part in a database transaction. Inside ``atomic()``, job ids are reserved immediately
and the jobs are inserted after the commit. If the process crashes between the commit and the insert, the jobs
are lost.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import Any, Self, cast

from django.core.signals import setting_changed

from django_belay import conf, db
from django_belay.conf import _default_journal
from django_belay.contract.job import NewJob
from django_belay.contract.workflow_graph import duplicate_workflow_error
from django_belay.db import InsertCallback, Insertion, journal_connection
from django_belay.db.database_tie import DatabaseTie, TiedStore
from django_belay.db.transactions import CallersTransaction
from django_belay.deferred import JoiningDeferred, list_pending_writes
from django_belay.exceptions import ConfigurationError
from django_belay.records.debounce import is_next
from django_belay.storage.base import Inserted, NewStep, Storage
from django_belay.storage.journal.rollups import JournalRollups
from django_belay.storage.journal.rpc.client import check_fork_size, check_workflow_size
from django_belay.storage.journal.store.store import JournalOperations

_stores: list[JournalOperations] = []


class _DeferredInsert(JoiningDeferred[list[Inserted]]):
    """An insert that runs after the commit, and the job ids reserved for it."""

    job_ids: frozenset[int] = frozenset()


class JournalClient:
    """The ``ClientStorage`` implementation for the journal backend."""

    def __init__(self) -> None:
        self.session = CallersTransaction(_options().transaction_alias)

    @property
    def storage(self) -> JournalOperations:
        return _shared_store()

    def insert(
        self,
        jobs: Sequence[NewJob],
        *,
        now: datetime,
        then: InsertCallback,
        workflow_id: str | None,
        history: Sequence[NewStep] | None,
    ) -> Insertion:
        """Insert the jobs now, or after the commit if the caller has a transaction open."""
        check_database()
        in_transaction = self.session.is_in_callers_transaction()
        if history is not None:
            check_fork_size(jobs[0], history, now=now)
        elif workflow_id is not None:
            if in_transaction:  # Fail now rather than after the commit.
                check_workflow_size(jobs, workflow_id=workflow_id, now=now)
                if self.storage.workflow_states(workflow_id):
                    raise duplicate_workflow_error(workflow_id)
        elif not in_transaction:
            results = self.storage.insert_jobs(jobs, now=now)
            then(results)
            return Insertion(results)

        ids = self.storage.reserve_ids(len(jobs), now=now)
        is_debounced = any(is_next(job.unique_key) for job in jobs)
        results = [
            Inserted(job_id=job_id, state=job.state, duplicate=None)
            for job_id, job in zip(ids, jobs, strict=True)
        ]

        def work() -> list[Inserted]:
            if history is not None:
                results[0] = self.storage.insert_fork(jobs[0], ids[0], history, now=now)
            elif workflow_id is not None:
                results[:] = self.storage.insert_members(jobs, ids, workflow_id=workflow_id, now=now)
            else:
                # The delay of a debounced job starts at the commit.
                at = conf.clock().now() if is_debounced else now
                results[:] = self.storage.insert_reserved(jobs, ids, now=at)
            then(results)
            return results

        if db.after_insert_hooks or not in_transaction:
            return Insertion(work())
        description = f"forking {jobs[0].kind}" if history is not None else _describe(jobs, workflow_id)
        deferred = _DeferredInsert.until_commit(work, using=self.session.alias, description=description)
        deferred.job_ids = frozenset(ids)
        return Insertion(results, deferred, is_debounced=is_debounced)

    def is_uncommitted(self, job_id: int) -> bool:
        """Return whether the job's insert is waiting for the caller's commit."""
        pending = list_pending_writes(self.session.connection)
        return any(isinstance(write, _DeferredInsert) and job_id in write.job_ids for write in pending)

    def is_test_only(self, job_id: int) -> bool:
        return False

    def catch_up(self) -> Self:
        """Apply the deferred writes of ``atomic()`` blocks that have exited inside a ``TestCase``.

        Its transaction never commits, but on PostgreSQL the test would see these writes.
        """
        if self.session.is_in_tests_transaction():
            for deferred in list_pending_writes(self.session.connection):
                self.storage  # noqa: B018 - the temporary journal first saves the writes of setUpTestData()
                deferred.run()
        return self


def _describe(jobs: Sequence[NewJob], workflow_id: str | None) -> str:
    if workflow_id is not None:
        return f"enqueueing workflow {workflow_id!r}"
    return f"enqueueing {jobs[0].kind}" if len(jobs) == 1 else f"enqueueing {len(jobs):,} jobs"


def storage_for_client() -> JournalClient:
    return JournalClient().catch_up()


def storage_for_worker(*, pool_size: int, application_name: str) -> Storage:
    """Return a storage that connects to the journal owner. The caller must close it."""
    remote: Storage = journal_connection.remote_store(
        _options(), connections=pool_size, after_s=journal_connection.SUPERVISOR_TAKEOVER_S
    )
    tie = database_tie()
    return remote if tie is None else cast(Storage, TiedStore(remote, tie))


@contextmanager
def storage_for_supervisor() -> Iterator[Storage]:
    """Yield a storage that owns the journal, or that connects to the current owner if there is one."""
    with closing(journal_connection.SupervisedStore(_options())) as store:
        if tie := database_tie():
            tie.check(cast(Storage, store))
        yield cast(Storage, store)


def check_database() -> None:
    """Raise ``Unavailable`` if the default journal has unfinished jobs of another database."""
    if tie := db.journal_provider().database_tie():
        tie.check(_shared_store())


def adopt_database(*, discard_jobs: bool) -> int:
    """Tie the default journal to the current database, and return the number of jobs cancelled."""
    tie: DatabaseTie | None = db.journal_provider().database_tie()
    if tie is None:
        raise ConfigurationError(
            'The storage in BELAY["STORAGE"] is not tied to a database, so it can be used without adopting one. '
            "Only the default journal of a SQLite project needs this command."
        )
    return tie.adopt(_shared_store(), discard_jobs=discard_jobs)


@lru_cache(maxsize=1)
def database_tie() -> DatabaseTie | None:
    config = conf.get()
    directory = config.journal.directory if config.journal else ""
    database = _default_journal.database_of(directory, is_default=config.is_default_journal)
    return DatabaseTie(directory, database) if database else None


def rollup_store(_storage: Storage) -> JournalRollups:
    return JournalRollups(_options().directory)


def index_path(configured: Path) -> Path:
    return configured


def _shared_store() -> JournalOperations:
    """Return the store that all threads of this process share."""
    if not _stores:  # If threads race to create it, they all use the first, and the others never connect.
        _stores.append(_create_store())
    return _stores[0]


def _create_store() -> JournalOperations:
    options = _options()
    if journal_connection.auto_serve_blocker(options) is None:
        return journal_connection.remote_store(options)
    return cast(JournalOperations, journal_connection.OnDemandStore(options))


def _options() -> conf.JournalOptions:
    options = conf.get().journal
    assert options is not None
    return options


def _clear_caches(*, setting: str, **_: Any) -> None:
    if setting not in ("BELAY", "DATABASES"):
        return
    database_tie.cache_clear()
    while _stores:
        _stores.pop().close()


setting_changed.connect(_clear_caches, dispatch_uid="django_belay.db.journal")
