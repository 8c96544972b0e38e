"""Connects the journal backend to Django's transactions.

The journal cannot join a database transaction, so an enqueue takes one of three routes:

1. Through the outbox (see :mod:`django_belay.db.outbox`), whenever it can be used. The jobs commit with the caller's
   transaction.
2. Otherwise, inside ``atomic()``, their IDs are reserved at once and they are inserted after the commit. A crash
   between the commit and the insert loses them.
3. Otherwise they are inserted at once.

For example, without an outbox::

    with transaction.atomic():
        handle = send_receipt.enqueue(order_id=7)  # Reserves handle.id. The job does not exist yet.
    # The commit hook has now inserted the job, and updated the result that the handle reads.
"""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any, Self, cast

from django.core.signals import setting_changed

from django_belay import conf, db
from django_belay._platform import processes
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
from django_belay.records.key_conflicts import without_caller
from django_belay.storage.base import Inserted, Storage
from django_belay.storage.base.writes import Enqueue, Entry
from django_belay.storage.journal.rollups import JournalRollups
from django_belay.storage.journal.rpc.frames import TooMuch
from django_belay.storage.journal.store.ids import first_id_at
from django_belay.storage.journal.store.store import JournalOperations

#: The journal stores the results of an enqueue in one record.
_MAX_JOBS_PER_WRITE = 50_000

_stores: list[StoreClient] = []
_outboxes: list[Outbox] = []
processes.register_at_fork(after_in_child=_outboxes.clear)


class JournalClient:
    """The ``ClientStorage`` implementation for the journal backend."""

    def __init__(self) -> None:
        self.session = CallersTransaction(_options().transaction_alias)

    @property
    def storage(self) -> JournalOperations:
        store = _shared_store()
        is_request = db.serves_requests.is_set() and not active_run()
        # A process that opens the journal for each operation changes it without updating the index.
        if not is_request or not journal_connection.expects_owner(_options()):
            return store
        outbox = self.outbox
        return store if outbox is None else StoreClient(ReadIndex(store.policy, outbox))

    @property
    def outbox(self) -> Outbox | None:
        if not _outboxes:
            can_store_cursor = _options().profile != "strict"
            if not can_store_cursor or not table.is_supported(self.session.alias):
                return None
            _outboxes.append(Outbox(_options(), _shared_store()))
        if self.session.count_test_blocks():  # A TestCase never commits, so no row would be delivered.
            return None
        return _outboxes[0]

    def insert(self, write: Enqueue, *, now: datetime, then: InsertCallback) -> Insertion:
        """Insert the jobs now, or after the commit if the caller has a transaction open."""
        check_database()
        is_indivisible = write.history is not None or write.workflow_id is not None
        if is_indivisible:
            _check_size(write)

        outbox = None if db.after_insert_hooks else self.outbox
        if outbox is not None and outbox.find_chain():
            insertion = _OutboxEnqueue(outbox, write, now, then).post()
            if insertion is not None:
                return insertion

        in_transaction = self.session.is_in_callers_transaction()
        if in_transaction or is_indivisible:  # Forks and workflows are only inserted with reserved IDs.
            return self._insert_reserved(write, in_transaction=in_transaction, now=now, then=then)
        results = self.storage.insert_jobs(write.jobs, now=now)
        then(results)
        return Insertion(results)

    def _insert_reserved(
        self, write: Enqueue, *, in_transaction: bool, now: datetime, then: InsertCallback
    ) -> Insertion:
        """Reserve the jobs' IDs now, and insert the jobs once the caller's transaction, if any, has committed."""
        write = replace(write, ids=self.storage.reserve_ids(len(write.jobs), now=now))
        results = write.list_results(duplicate=None)
        # The insert checks this too, but too late for the caller to roll back.
        if in_transaction and write.workflow_id and self.storage.workflow_states(write.workflow_id):
            raise duplicate_workflow_error(write.workflow_id)

        def insert() -> list[Inserted]:
            # The delay of a debounced job starts at the commit.
            inserted_at = conf.clock().now() if write.is_debounced else now
            results[:] = write.run(self.storage, inserted_at)
            then(results)
            return results

        hooks_need_jobs_now = bool(db.after_insert_hooks) and not active_run()
        if not in_transaction or hooks_need_jobs_now:
            return Insertion(insert())
        write = replace(write, jobs=without_caller(write.jobs))
        deferred = JoiningDeferred.until_commit(insert, using=self.session.alias, description=str(write))
        deferred.job_ids, deferred.workflow_id = frozenset(write.ids), write.workflow_id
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


def _check_size(write: Enqueue) -> None:
    """Raise ``TooMuch`` now, rather than after the commit, if a write does not fit in one request."""
    longest_ids = [2**53] * len(write.jobs)
    table.encode(Entry("", 0, replace(write, ids=longest_ids)))


class _OutboxEnqueue:
    """An enqueue through the outbox. A batch that is too large for one row is halved until its parts fit.

    All parts share one list of results, which each updates in place when the journal has decided on its jobs.
    """

    def __init__(self, outbox: Outbox, write: Enqueue, now: datetime, then: InsertCallback) -> None:
        self._outbox = outbox
        self._now = now
        self._total = len(write.jobs)
        # The IDs come from a counter in the journal's directory, so no owner is needed.
        first_id = outbox.journal.take_ids(first_id_at(time.time_ns() // 10**6), self._total)
        self._write = replace(write, ids=range(first_id, first_id + self._total))
        self._results = self._write.list_results(duplicate=None)
        self._then = then
        self._is_announced = False

    def post(self) -> Insertion | None:
        """Enqueue the jobs. Return ``None``, having done nothing, if the outbox cannot be used."""
        deferred = self._post_range(0, self._total)
        if deferred is None:
            return None
        if deferred.is_done:
            return Insertion(self._results)
        deferred.job_ids, deferred.workflow_id = frozenset(self._write.ids), self._write.workflow_id
        return Insertion(self._results, deferred, is_debounced=self._write.is_debounced)

    def _post_range(self, start: int, end: int) -> JoiningDeferred[list[Inserted]] | None:
        """Post the jobs from ``start`` to ``end`` in as many parts as they need, and return the last part."""
        count = end - start
        is_workflow = bool(self._write.workflow_id)
        if count <= _MAX_JOBS_PER_WRITE or is_workflow:
            try:
                return self._post_part(start, end)
            except TooMuch:
                if count == 1 or is_workflow:
                    raise
            except StorageError as error:
                if start > 0:
                    error.args = (f"Only the first {start:,} of the jobs were enqueued. {error}",)
                raise
        middle = (start + end) // 2
        if self._post_range(start, middle) is None:
            return None
        return self._post_range(middle, end)

    def _post_part(self, start: int, end: int) -> JoiningDeferred[list[Inserted]] | None:
        """Post the jobs from ``start`` to ``end`` as one write."""
        part = replace(self._write, jobs=self._write.jobs[start:end], ids=self._write.ids[start:end])

        def finish(inserted: list[Inserted] | None) -> list[Inserted]:
            # The journal stores no results if none of the jobs was a duplicate.
            self._results[start:end] = inserted or part.list_results(duplicate=False)
            # A delayed part finishes twice: when it is committed, and when it is delivered.
            if end == self._total and not self._is_announced:
                self._then(self._results)
                self._is_announced = True
            return self._results

        def delay() -> None:
            # Only the journal can tell whether a job with a unique key is a duplicate.
            may_be_duplicate = any(job.unique_key for job in self._write.jobs)
            finish(self._results[start:end] if may_be_duplicate else None)

        posted = self._outbox.post(part, finish, now=self._now, on_delay=delay)
        if posted is None and start > 0:  # Earlier parts are posted, so it is too late to take another route.
            raise Unavailable("The database stopped accepting writes to the outbox.")
        return posted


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
    storage = client.storage
    tie = db.journal_provider().database_tie()
    if client.outbox:
        client.outbox.deliver(storage)
    counts = {"cancelled": 0, "unfrozen": 0}
    # A database that was replaced has another identity.
    if tie:
        counts["cancelled"] = tie.adopt(storage, discard_jobs=discard_jobs)
    # One that was restored has the same identity, and the delivery has frozen the jobs that are newer.
    action = Cancel(reason="the database was restored") if discard_jobs else Unfreeze()
    while applied := storage.resolve_frozen(action, limit=1000, now=conf.clock().now()):
        counts["cancelled" if discard_jobs else "unfrozen"] += sum(applied)
        if overdue := applied.count(False):
            counts["overdue"] = counts.get("overdue", 0) + overdue
    return counts


def rollup_store(_storage: Storage) -> JournalRollups:
    return JournalRollups(_options().directory)


def index_path(configured: Path) -> Path:
    return configured


def _shared_store() -> StoreClient:
    """Return the store that all threads of this process share."""
    if not _stores:  # If threads race to create it, they all use the first, and the others never connect.
        _stores.append(StoreClient(journal_connection.DuringSetup(_choose_policy, _options())))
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
