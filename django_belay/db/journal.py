"""Connects the journal backend to Django's transactions.

The journal cannot take part in a database transaction. Inside ``atomic()``, job ids are reserved immediately
and the jobs are inserted after the commit. If the process crashes between the commit and the insert, the jobs
are lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import lru_cache
from typing import Any, Protocol, cast

from django.core.signals import setting_changed

from django_belay import conf
from django_belay.conf import _default_journal
from django_belay.contract.job import NewJob
from django_belay.contract.workflow_graph import duplicate_workflow_error
from django_belay.db import temporary_journal
from django_belay.db.client_storage import InsertCallback, Insertion
from django_belay.db.database_tie import DatabaseTie, TiedStore
from django_belay.db.transactions import CallersTransaction
from django_belay.deferred import JoiningDeferred
from django_belay.exceptions import ConfigurationError
from django_belay.storage.base import Inserted, NewStep, Storage
from django_belay.storage.journal.rollups import JournalRollups
from django_belay.storage.journal.rpc.client import check_fork_size, check_workflow_size


class JournalStorage(Storage, Protocol):
    """The ``Storage`` protocol, extended with inserts that use reserved ids."""

    def reserve_ids(self, count: int, *, now: datetime) -> list[int]:
        """Reserve ``count`` job ids for a later insert."""
        ...

    def insert_reserved(self, jobs: Sequence[NewJob], ids: Sequence[int], *, now: datetime) -> list[Inserted]:
        """Insert jobs atomically under reserved ids. Repeating the call creates no duplicates."""
        ...

    def insert_members(
        self, jobs: Sequence[NewJob], ids: Sequence[int], *, workflow_id: str, now: datetime
    ) -> list[Inserted]:
        """Insert a new workflow under reserved ids, or raise ``InvalidWorkflow``."""
        ...

    def insert_fork(self, job: NewJob, job_id: int, steps: Sequence[NewStep], *, now: datetime) -> Inserted:
        """Insert a job with a reserved ID, and its steps. Repeating the call has no effect."""
        ...


class _DeferredInsert(JoiningDeferred[list[Inserted]]):
    """An insert that runs after the commit, and the job ids reserved for it."""

    job_ids: frozenset[int] = frozenset()


class JournalClient:
    """The ``ClientStorage`` implementation for the journal backend."""

    def __init__(self, get_storage: Callable[[], JournalStorage], session: CallersTransaction) -> None:
        self._get_storage = get_storage
        self.session = session

    @property
    def storage(self) -> JournalStorage:
        return self._get_storage()

    def insert(self, jobs: Sequence[NewJob], *, now: datetime, then: InsertCallback) -> Insertion:
        """Insert the jobs now, or after the commit if the caller has a transaction open."""
        check_database()
        if not self.session.is_in_callers_transaction():
            results = self.storage.insert_jobs(jobs, now=now)
            then(results)
            return Insertion(results)
        return self._insert_on_commit(
            jobs,
            lambda ids: self.storage.insert_reserved(jobs, ids, now=now),
            now=now,
            then=then,
            description=f"enqueueing {_describe_jobs(jobs)}",
        )

    def insert_workflow(
        self, jobs: Sequence[NewJob], *, workflow_id: str, now: datetime, then: InsertCallback
    ) -> Insertion:
        """Insert a workflow like ``insert()``. A deferred workflow is also validated now, to fail early."""
        check_database()

        def insert(ids: Sequence[int]) -> list[Inserted]:
            return self.storage.insert_members(jobs, ids, workflow_id=workflow_id, now=now)

        if not self.session.is_in_callers_transaction():
            results = insert(self.storage.reserve_ids(len(jobs), now=now))
            then(results)
            return Insertion(results)
        check_workflow_size(jobs, workflow_id=workflow_id, now=now)
        if self.storage.workflow_states(workflow_id):
            raise duplicate_workflow_error(workflow_id)
        return self._insert_on_commit(
            jobs, insert, now=now, then=then, description=f"enqueueing workflow {workflow_id!r}"
        )

    def insert_fork(
        self, jobs: Sequence[NewJob], *, steps: Sequence[NewStep], now: datetime, then: InsertCallback
    ) -> Insertion:
        """Insert one job and its steps like ``insert()``."""
        check_database()
        [job] = jobs
        check_fork_size(job, steps, now=now)

        def insert(ids: Sequence[int]) -> list[Inserted]:
            return [self.storage.insert_fork(job, ids[0], steps, now=now)]

        if self.session.is_in_callers_transaction():
            return self._insert_on_commit(jobs, insert, now=now, then=then, description=f"forking {job.kind}")
        results = insert(self.storage.reserve_ids(1, now=now))
        then(results)
        return Insertion(results)

    def _insert_on_commit(
        self,
        jobs: Sequence[NewJob],
        insert: Callable[[Sequence[int]], list[Inserted]],
        *,
        now: datetime,
        then: InsertCallback,
        description: str,
    ) -> Insertion:
        ids = self.storage.reserve_ids(len(jobs), now=now)
        results = [
            Inserted(job_id=job_id, state=job.state, duplicate=None)
            for job_id, job in zip(ids, jobs, strict=True)
        ]

        def work() -> list[Inserted]:
            results[:] = insert(ids)
            then(results)
            return results

        deferred = _DeferredInsert.until_commit(work, using=self.session.alias, description=description)
        deferred.job_ids = frozenset(ids)
        return Insertion(results, deferred)

    def is_uncommitted(self, job_id: int) -> bool:
        """Return whether the job's insert is waiting for the caller's commit."""
        pending = _pending_writes(self.session)
        return any(isinstance(write, _DeferredInsert) and job_id in write.job_ids for write in pending)

    def is_test_only(self, job_id: int) -> bool:
        """Return whether a ``TestCase`` is using the temporary journal, which workers cannot see."""
        return temporary_journal.is_active() and self.session.is_in_tests_transaction()

    def apply_test_writes(self) -> None:
        """Apply the deferred writes of ``atomic()`` blocks that have exited inside a ``TestCase``.

        The test's transaction never commits, but on PostgreSQL the test would see these writes.
        """
        connection = self.session.connection
        if connection.run_on_commit and not self.session.is_in_callers_transaction():
            for deferred in _pending_writes(self.session):
                self._get_storage()  # The temporary journal first saves the writes of setUpTestData().
                deferred.run()


def _pending_writes(session: CallersTransaction) -> list[JoiningDeferred[Any]]:
    """Return the writes that are waiting for this thread's commit, in order, except those rolled back."""
    callbacks: list[Any] = session.connection.run_on_commit
    owners = [getattr(callback[1], "__self__", None) for callback in callbacks]
    return [owner for owner in owners if isinstance(owner, JoiningDeferred) and not owner.is_done]


def _describe_jobs(jobs: Sequence[NewJob]) -> str:
    return jobs[0].kind if len(jobs) == 1 else f"{len(jobs):,} jobs"


def storage_for_client() -> JournalClient:
    """Return the client for the configured journal, or for the temporary journal during tests."""
    client = _client_storage()
    client.apply_test_writes()
    return client


def storage_for_worker(*, pool_size: int, application_name: str) -> Storage:
    """Return a storage that connects to the journal owner. The caller must close it."""
    if temporary_journal.is_active():
        storage: Storage = temporary_journal.borrow_store()
        return storage
    from django_belay.db import journal_connection

    remote: Storage = journal_connection.remote_store(
        _options(), connections=pool_size, after_s=journal_connection.SUPERVISOR_TAKEOVER_S
    )
    tie = _tie()
    return remote if tie is None else cast(Storage, TiedStore(remote, tie))


@contextmanager
def storage_for_supervisor(*, pool_size: int, application_name: str) -> Iterator[Storage]:
    """Yield a storage that owns the journal, or that connects to the current owner if there is one."""
    if temporary_journal.is_active():
        raise ConfigurationError(
            "Cannot start a worker in this test, because other processes cannot access the test's temporary "
            "journal. Run the jobs with django_belay.testing.drain() instead."
        )
    from django_belay.db import journal_connection

    store: Any = journal_connection.SupervisedStore(_options())
    try:
        if tie := _tie():
            tie.check(store)
        yield store
    finally:
        store.close()


def check_database() -> None:
    """Raise ``Unavailable`` if the default journal has unfinished jobs of another database."""
    if not temporary_journal.is_active() and (tie := _tie()):
        tie.check(_shared_store())


def adopt_database(*, discard_jobs: bool) -> int:
    """Tie the default journal to the current database, and return the number of jobs cancelled."""
    if temporary_journal.is_active() or not (tie := _tie()):
        raise ConfigurationError("Only the default journal of a SQLite project is tied to a database.")
    return tie.adopt(_shared_store(), discard_jobs=discard_jobs)


@lru_cache(maxsize=1)
def _tie() -> DatabaseTie | None:
    config = conf.get()
    directory = config.journal.directory if config.journal else ""
    database = _default_journal.database_of(directory, is_default=config.is_default_journal)
    return DatabaseTie(directory, database) if database else None


def rollup_store(_storage: Storage) -> JournalRollups:
    is_temporary = temporary_journal.is_active()
    return JournalRollups(temporary_journal.directory() if is_temporary else _options().directory)


@lru_cache(maxsize=1)
def _client_storage() -> JournalClient:
    return JournalClient(_find_storage, CallersTransaction(_options().transaction_alias))


def _find_storage() -> JournalStorage:
    return temporary_journal.store() if temporary_journal.is_active() else _shared_store()


@lru_cache(maxsize=1)
def _shared_store() -> JournalStorage:
    """Return the store that all threads of this process share."""
    from django_belay.db import journal_connection

    options = _options()
    can_start_owner = journal_connection.auto_serve_blocker(options) is None
    store: JournalStorage = (
        journal_connection.remote_store(options)
        if can_start_owner
        else cast(Any, journal_connection.OnDemandStore(options))
    )
    return store


def _options() -> conf.JournalOptions:
    options = conf.get().journal
    assert options is not None
    return options


def _clear_caches(*, setting: str, **_: Any) -> None:
    if setting not in ("BELAY", "DATABASES"):
        return
    _client_storage.cache_clear()
    _tie.cache_clear()
    if _shared_store.cache_info().currsize:
        _shared_store().close()
        _shared_store.cache_clear()


setting_changed.connect(_clear_caches, dispatch_uid="django_belay.db.journal")
