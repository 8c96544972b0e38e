"""Connects the journal backend to Django's transactions.

Writes go through the outbox (see :mod:`django_belay.db.outbox`). Without one, job IDs are reserved inside
``atomic()`` and the jobs are inserted after the commit, so a crash between the two loses them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import Any, Self, cast

from django.core.signals import setting_changed

from django_belay import conf, db
from django_belay.contract.actions import Cancel, Unfreeze
from django_belay.contract.workflow_graph import duplicate_workflow_error
from django_belay.db import InsertCallback, Insertion, journal_connection, testcase_commits
from django_belay.db.database_tie import CheckTie, database_tie
from django_belay.db.outbox import table
from django_belay.db.outbox.client import Outbox
from django_belay.db.outbox.reads import ReadIndex
from django_belay.db.store_client import Policy, StoreClient
from django_belay.db.transactions import CallersTransaction
from django_belay.deferred import JoiningDeferred, list_pending_writes
from django_belay.engine.run import active_run
from django_belay.exceptions import ConfigurationError, StorageError, Unavailable
from django_belay.storage.base import Inserted, Storage
from django_belay.storage.base.writes import Enqueue, Entry
from django_belay.storage.journal.rollups import JournalRollups
from django_belay.storage.journal.rpc.connection import UnknownOperation
from django_belay.storage.journal.rpc.frames import TooMuch
from django_belay.storage.journal.store.ids import first_id_at
from django_belay.storage.journal.store.store import JournalOperations

#: The journal stores the results of an enqueue in one record.
_MAX_JOBS_PER_WRITE = 50_000

_stores: list[StoreClient] = []
_outboxes: list[Outbox] = []
os.register_at_fork(after_in_child=_outboxes.clear)


class JournalClient:
    """The ``ClientStorage`` implementation for the journal backend."""

    def __init__(self) -> None:
        self.session = CallersTransaction(_options().transaction_alias)

    @property
    def storage(self) -> JournalOperations:
        store = _shared_store()
        is_request = db.serves_requests.is_set() and not active_run()
        # A process that opens the journal for each operation changes it without updating the index.
        if is_request and journal_connection.expects_owner(_options()) and (outbox := self.outbox):
            return StoreClient(ReadIndex(store.policy, outbox))
        return store

    @property
    def outbox(self) -> Outbox | None:
        # The strict profile cannot store a cursor.
        if not _outboxes and _options().profile != "strict" and table.is_supported(self.session.alias):
            _outboxes.append(Outbox(_options(), _shared_store()))
        return _outboxes[0] if _outboxes and not self.session.count_test_blocks() else None

    def insert(self, write: Enqueue, *, now: datetime, then: InsertCallback) -> Insertion:
        """Insert the jobs now, or after the commit if the caller has a transaction open."""
        check_database()
        is_whole = write.history is not None or write.workflow_id is not None
        if is_whole:  # It cannot be split into several requests, so fail now if it is too large.
            table.encode(Entry("", 0, replace(write, ids=[2**53] * len(write.jobs))))
        outbox = None if db.after_insert_hooks else self.outbox
        if outbox and outbox.find_chain() and (insertion := _post_jobs(outbox, write, now, then)):
            return insertion
        in_transaction = self.session.is_in_callers_transaction()
        if not (is_whole or in_transaction):
            then(results := self.storage.insert_jobs(write.jobs, now=now))
            return Insertion(results)

        write = replace(write, ids=self.storage.reserve_ids(len(write.jobs), now=now))
        results = write.list_results(duplicate=None)
        if in_transaction and write.workflow_id and self.storage.workflow_states(write.workflow_id):
            raise duplicate_workflow_error(write.workflow_id)

        def work() -> list[Inserted]:
            # The delay of a debounced job starts at the commit.
            results[:] = write.run(self.storage, conf.clock().now() if write.is_debounced else now)
            then(results)
            return results

        if not in_transaction or (db.after_insert_hooks and not active_run()):
            return Insertion(work())
        deferred = JoiningDeferred.until_commit(work, using=self.session.alias, description=str(write))
        deferred.job_ids = frozenset(write.ids)
        return Insertion(results, deferred, is_debounced=write.is_debounced)

    def is_uncommitted(self, job_id: int) -> bool:
        """Return whether the job's insert is waiting for the caller's commit."""
        return any(job_id in write.job_ids for write in list_pending_writes(self.session.connection))

    def is_test_only(self, job_id: int) -> bool:
        return False

    def catch_up(self) -> Self:
        """Apply the deferred writes of ``atomic()`` blocks that have exited inside a ``TestCase``.

        Its transaction never commits, but on PostgreSQL the test would see these writes.
        """
        if self.session.count_test_blocks():
            testcase_commits.apply_committed(self.session.connection, lambda: self.storage)
        return self


def _post_jobs(outbox: Outbox, write: Enqueue, now: datetime, then: InsertCallback) -> Insertion | None:
    """Enqueue jobs through the outbox, in parts if they are too many. Return ``None`` if it cannot be used."""
    total = len(write.jobs)
    first = outbox.journal.take_ids(first_id_at(time.time_ns() // 10**6), total)
    write = replace(write, ids=range(first, first + total))
    results, announce = write.list_results(duplicate=None), cache(lambda: then(results))

    def post(start: int, end: int) -> JoiningDeferred[list[Inserted]] | None:
        part = replace(write, jobs=write.jobs[start:end], ids=write.ids[start:end])

        def finish(inserted: list[Inserted] | None) -> list[Inserted]:
            results[start:end] = inserted or part.list_results(duplicate=False)
            if end == total:
                announce()
            return results

        def delay() -> None:
            finish(results[start:end] if any(job.unique_key for job in write.jobs) else None)

        try:
            if end - start <= _MAX_JOBS_PER_WRITE or write.workflow_id:
                if (posted := outbox.post(part, finish, now=now, on_delay=delay)) is None and start:
                    raise Unavailable("The database stopped accepting writes to the outbox.")
                return posted
        except TooMuch:
            if end - start == 1 or write.workflow_id:
                raise
        except StorageError as error:
            if start:
                error.args = (f"Only the first {start:,} of the jobs were enqueued. {error}",)
            raise
        return post(start, half := (start + end) // 2) and post(half, end)

    if (deferred := post(0, total)) is None or deferred.is_done:
        return Insertion(results) if deferred else None
    deferred.job_ids = frozenset(write.ids)
    return Insertion(results, deferred, is_debounced=write.is_debounced)


def storage_for_client() -> JournalClient:
    return JournalClient().catch_up()


def storage_for_worker(*, pool_size: int, **_: object) -> Storage:
    """Return a storage that connects to the journal owner. The caller must close it."""
    policy: Policy = journal_connection.WaitForOwner(
        _options(), connections=pool_size, after_s=journal_connection.SUPERVISOR_TAKEOVER_S
    )
    if tie := database_tie():
        policy = CheckTie(policy, tie)
    return StoreClient(policy)


@contextmanager
def storage_for_supervisor() -> Iterator[Storage]:
    """Yield a storage that owns the journal, or that connects to the current owner if there is one."""
    with closing(StoreClient(journal_connection.TakeOver(_options()))) as store:
        if tie := database_tie():
            tie.check(store)
        # Notice a restored database before any job is claimed.
        journal_connection.deliver_outbox(store, _options())
        yield store


def check_database() -> None:
    """Raise ``Unavailable`` if the default journal has unfinished jobs of another database."""
    if tie := db.journal_provider().database_tie():
        tie.check(_shared_store())


def describe_absent_owner() -> str:
    """Return why no owner is serving the journal, unless a call would start one or open the store itself."""
    options = _options()
    journal = journal_connection.journal_directory(options)
    try:
        if options.dedicated_owner or (journal_connection.expects_owner(options) and journal.is_locked()):
            journal_connection.check_owner(options)
    except Unavailable as error:
        return str(error)
    return ""


def adopt_database(*, discard_jobs: bool) -> dict[str, int]:
    """Cancel or unfreeze the jobs that are newer than the database, and return how many."""
    if conf.get().journal is None:
        raise ConfigurationError("Only the journal backend needs to adopt a database.")
    client = cast(JournalClient, db.storage_for_client())
    storage, tie = client.storage, db.journal_provider().database_tie()
    if client.outbox:
        client.outbox.deliver(storage)
    counts = {"cancelled": tie.adopt(storage, discard_jobs=discard_jobs) if tie else 0, "unfrozen": 0}
    action = Cancel(reason="the database was restored") if discard_jobs else Unfreeze()
    with suppress(UnknownOperation):  # An owner of an earlier release has frozen nothing.
        while count := storage.resolve_frozen(action, limit=1000, now=conf.clock().now()):
            counts["cancelled" if discard_jobs else "unfrozen"] += count
    return counts


def rollup_store(_storage: Storage) -> JournalRollups:
    return JournalRollups(_options().directory)


def index_path(configured: Path) -> Path:
    return configured


def _shared_store() -> StoreClient:
    """Return the store that all threads of this process share."""
    if not _stores:  # If threads race to create it, they all use the first, and the others never connect.
        _stores.append(StoreClient(_choose_policy()))
    return _stores[0]


def _choose_policy() -> Policy:
    options = _options()
    if journal_connection.auto_serve_blocker(options) is None:
        return journal_connection.WaitForOwner(options)
    return journal_connection.OpenPerCall(options)


def _options() -> conf.JournalOptions:
    options = conf.get().journal
    assert options is not None
    return options


def _clear_caches(*, setting: str, **_: Any) -> None:
    if setting not in ("BELAY", "DATABASES"):
        return
    database_tie.cache_clear()
    while _outboxes:
        _outboxes.pop().close()
    while _stores:
        _stores.pop().close()


setting_changed.connect(_clear_caches, dispatch_uid="django_belay.db.journal")
