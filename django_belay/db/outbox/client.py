"""Make the writes of application code without depending on the journal owner.

In a transaction, a write becomes a row of the outbox, which is delivered after the commit. Outside one, it goes
straight to the owner, after any earlier rows, so that the caller gets its result or error. It then becomes a row too,
for a journal or a database that is later restored from a backup. If the owner does not respond, it only becomes a row.
It has the same identity both ways, so it is applied once.
"""

import itertools
import os
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from datetime import datetime
from functools import partial
from typing import Any, Final, cast
from weakref import WeakValueDictionary

from django.db import Error, OperationalError, connections

from django_belay import conf, db
from django_belay._compat.django import is_setting_up
from django_belay.conf._default_journal import has_deferred_transactions
from django_belay.contract.workflow_graph import duplicate_workflow_error
from django_belay.db import journal_connection
from django_belay.db.outbox import postponed, relay, table
from django_belay.db.transactions import CallersTransaction
from django_belay.deferred import JoiningDeferred, list_pending_writes
from django_belay.engine.run import active_run
from django_belay.exceptions import BelayError, JournalError, JournalLocked, NoRecipient, Unavailable
from django_belay.storage.base.writes import REVIVING_NAMES, BaseWrite, Enqueue, Entry, Send, Write
from django_belay.storage.journal.files.disk import write_file
from django_belay.storage.journal.files.filesystem import RESERVE_BYTES
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.errors import decode_error, encode_error
from django_belay.storage.journal.rpc.handshake import ConnectionRejected, VersionMismatch
from django_belay.storage.journal.rpc.owner import ensure_store
from django_belay.storage.journal.store import responses
from django_belay.storage.journal.store.capacity import JOB_BYTES
from django_belay.storage.journal.store.store import JournalOperations
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")


#: The total time that a web process or an open transaction waits in one ``call_owner()``.
RESPONSE_TIMEOUT_S: Final = 0.3
#: How long all processes then continue without the owner, so that they don't wait in turn with SQLite's write lock.
PAUSE_S: Final = 1.0
#: How long the row of a write that the journal already has waits for SQLite's write lock.
LOCK_TIMEOUT_S: Final = 0.1
#: The minimum time between such rows if SQLite's transactions are deferred. One that meets the lock fails at once.
ROW_INTERVAL_S: Final = 1.0
#: The maximum number of writes whose results are read in one request.
_RESULT_BATCH: Final = 100
_MAX_WAITING: Final = 10_000
_STORED: Final = object()


class OutboxResult[T](JoiningDeferred[T]):
    """The result of a write that is made through the outbox. A committed row outlives this process."""

    def __init__(
        self, outbox: Outbox, entry: Entry, then: Callable[[Any], T], on_delay: Callable[[], object]
    ):
        super().__init__(self._convert, str(entry.write))
        self.entry = entry
        self.postponed: postponed.PostponedRow | None = None
        #: The packed result and the encoded error, once they are known.
        self.response: tuple[Any, Any] | None = None
        self._outbox, self._then, self._on_delay = outbox, then, on_delay
        self._finished = threading.Event()

    def run(self) -> None:
        """Deliver the committed row if the owner is there, and otherwise leave that to the background."""
        if self.postponed and not self.postponed.is_inserted():
            self._send(self.postponed)
            return
        if self.response is None:
            try:
                self._outbox.call_owner(partial(self._outbox.fetch, self))
            except BelayError, Error:
                self.delay()
                return
        # A delayed write keeps its sender, because the owner may still read a direct request that timed out.
        self._outbox.free_senders.append(self.entry.sender)
        self.finish()

    def _send(self, row: postponed.PostponedRow) -> None:
        """Make the write of a transaction that has changed nothing, as if it were outside that transaction."""
        try:
            result = self._outbox.apply_or_store(row.chain, row.entry, row.now, is_late=True)
        except Unavailable, JournalError:
            raise  # The write is not stored and may not have been applied, so the caller must know.
        except BelayError as error:
            self.response = None, encode_error(error)
        else:
            if result is _STORED:
                self.delay()
                return
            self.response = result, None
        self.finish()

    def delay(self) -> None:
        self.is_delayed, self._outbox.has_met_owner = True, False
        JoiningDeferred(self._on_delay, self._description).run()
        self._outbox.deliver_later(self)

    def finish(self) -> None:
        """Convert ``response`` to the write's result."""
        super().run()
        self._finished.set()

    def _convert(self) -> T:
        assert self.response is not None
        result, error = self.response
        if error:
            raise decode_error(error, error[1])
        return self._then(responses.unpack(result))

    def get(self) -> T:
        if self.is_delayed and not self.is_done:
            self._outbox.deliver_later(self)
            if not self._finished.wait(journal_connection.REQUEST_TIMEOUT_S):
                raise Unavailable(
                    f"The result of {self._description} is not available because the journal has not received "
                    "the write yet. It is stored in the outbox, so don't repeat it."
                )
        return super().get()

    def replace(self, work: Callable[[], T]) -> None:
        """Do nothing, because the write is already stored."""


class Outbox:
    """One process's access to the outbox. ``store`` waits for an owner, and starts one if it may."""

    def __init__(self, options: conf.JournalOptions, store: JournalOperations) -> None:
        self.journal = journal_connection.journal_directory(options)
        self.session = CallersTransaction(options.transaction_alias)
        #: The senders whose latest result has been read. Reusing them keeps the journal's results few.
        self.free_senders: list[str] = []
        #: A client that raises ``Unavailable`` at once if there is no owner.
        self.running_owner = journal_connection.running_owner(options)
        self._options, self._store = options, store
        self._lock_timeout_s = LOCK_TIMEOUT_S
        self._add_lock = threading.RLock()
        self._next_row_at = 0.0
        self._requests = itertools.count(1)
        #: The writes that were made in transactions, by request number.
        self._posted: WeakValueDictionary[int, OutboxResult[Any]] = WeakValueDictionary()
        self._chain: table.Chain | None = None
        self._head: table.Head | None = None
        self._waiting: deque[OutboxResult[Any]] = deque(maxlen=_MAX_WAITING)
        self._is_delivering = threading.Lock()
        self._is_closed = False
        #: Whether an owner has accepted this process's version, and no write has been delayed since.
        self.has_met_owner = False

    def close(self) -> None:
        self._is_closed = True
        self.running_owner.close()

    def find_chain(self) -> table.Chain | None:
        """Return the store's chain, or ``None`` if the store is unusable. The first call creates the store."""
        options = self._options
        with suppress(OSError, BelayError):
            if not (self._chain or self.journal.store.exists()):
                ensure_store(self.journal, journal_connection.owner_options(options), now=conf.clock().now())
            self._chain = table.Chain(self.session.alias, self.journal.read_store_id())
            return self._chain
        return None

    def post[R, T](
        self,
        write: BaseWrite[R],
        then: Callable[[R], T],
        *,
        now: datetime,
        on_delay: Callable[[], object] = lambda: None,
        key: str | None = None,
    ) -> JoiningDeferred[T] | None:
        """Make a write. Return ``None``, having done nothing, if the outbox cannot be used.

        Args:
            then: Converts the write's result when that is known, possibly in another thread.
            on_delay: Called if the write is committed while the owner is unavailable.
            key: Makes the row unique. A second one raises ``IntegrityError``.
        """
        if (chain := self.find_chain()) is None or self.session.has_failed():
            return None
        sender = os.urandom(8).hex()
        with suppress(IndexError):
            sender = self.free_senders.pop()
        entry = Entry(sender, next(self._requests), cast(Write, write))
        posted = OutboxResult(self, entry, then, on_delay)
        if not self.session.is_joined():
            return self._send(chain, posted, then, now)
        # A manual transaction has no commit hook.
        if not self.session.connection.in_atomic_block:
            return None
        self._check(chain, entry.write)
        try:
            postponed.insert_rows(self.session.connection)
            if not chain.try_add(entry, now=now, key=key):
                return None
        except OperationalError as error:
            if key or not table.is_locked(error):
                raise
            posted.postponed = postponed.PostponedRow(chain, entry, now)
            postponed.watch(self.session.connection)
        self._posted[entry.request] = posted
        return posted.schedule(chain.alias)

    def _send[T](
        self, chain: table.Chain, posted: OutboxResult[T], then: Callable[[Any], T], now: datetime
    ) -> JoiningDeferred[T] | None:
        """Make a write outside a transaction."""
        try:
            if not (self._head or table.exists(chain.alias)):
                return None
            result = self.apply_or_store(chain, posted.entry, now, is_late=False)
        except Error:
            return None
        if result is not _STORED:
            return JoiningDeferred.of(then(responses.unpack(result)))
        posted.delay()
        return posted

    def apply_or_store(self, chain: table.Chain, entry: Entry, now: datetime, *, is_late: bool) -> Any:
        """Apply an entry and return its packed result.

        If the owner is unavailable, store the entry and return ``_STORED``. If that fails, wait for the owner.
        """

        def apply(storage: JournalOperations) -> tuple[Any, bool]:
            has_outbox = False
            with suppress(Error):  # For example, an iterator() loop reads an old snapshot of SQLite.
                self.deliver(storage)
                has_outbox = self._head is not None
            result, needs_row = storage.apply_direct(entry, is_late=is_late, now=now)
            return result, needs_row and has_outbox

        is_sender_free = True
        try:
            result, needs_row = self.call_owner(apply)
        except (Unavailable, JournalLocked) as error:
            if isinstance(error.__cause__, ConnectionRejected):
                raise
            with suppress(Error):
                if chain.try_add(entry, now=now):
                    return _STORED
            result, needs_row = apply(self._store)
            is_sender_free = False  # The owner may still read the request that timed out.
        if needs_row:
            self._add_applied(chain, entry, now)
        if is_sender_free:
            self.free_senders.append(entry.sender)
        self.has_met_owner = True
        return result

    def _add_applied(self, chain: table.Chain, entry: Entry, now: datetime) -> None:
        """Try to add the row of a write that the journal has applied. The write succeeds either way."""
        body, is_added = None, False
        is_deferred = has_deferred_transactions(chain.alias)
        # SQLite's lock has no queue, so threads that competed for it would make each other time out.
        with self._add_lock if self.session.connection.vendor == "sqlite" else nullcontext():
            is_action = not entry.write.joins  # Without its row, a restore could revive a cancelled job.
            if is_deferred and not is_action and time.monotonic() < self._next_row_at:
                return
            with suppress(BelayError):
                body = table.encode(entry)
            timeout_s = 0 if is_deferred else self._lock_timeout_s
            with suppress(Error):
                is_added = chain.add_with_timeout(body, now=now, timeout_s=timeout_s)
            if is_added and not is_action:
                self._next_row_at = time.monotonic() + ROW_INTERVAL_S
            # A loop must not wait for the same long transaction in each of its calls.
            self._lock_timeout_s = LOCK_TIMEOUT_S if is_added else 0
        if is_added:  # The journal recognizes the row only for as long as it keeps the write's result.
            with suppress(BelayError, Error):
                self.call_owner(partial(self.deliver, applied=body))

    def _check(self, chain: table.Chain, write: Write) -> None:
        """Raise the errors that can be known before the commit.

        The transaction may have SQLite's write lock, so this makes as few requests as it can.
        """
        count = len(write.jobs) if isinstance(write, Enqueue) else 0
        may_be_full = self._may_be_full(count)

        def check(storage: JournalOperations) -> None:
            if may_be_full or not self.has_met_owner:
                storage.check_room(count)
                self.has_met_owner = True
            match write:
                case Enqueue(workflow_id=str(workflow_id)) if storage.workflow_states(workflow_id):
                    raise duplicate_workflow_error(workflow_id)
                case Send(start=None):
                    self._check_recipient(storage, chain, write)
                case Send() if may_be_full and not storage.find_last_job(write.find_inbox(storage)[0]):
                    storage.check_room(1)

        try:
            self.call_owner(check)
        except Unavailable as error:
            if isinstance(error.__cause__, VersionMismatch):  # That owner may be unable to read the row.
                raise

    def _may_be_full(self, count: int) -> bool:
        has_budget = bool(self._options.max_state_bytes or self._options.max_history_bytes)
        return has_budget or shutil.disk_usage(self.journal.store).free < RESERVE_BYTES + count * JOB_BYTES

    def _check_recipient(self, storage: JournalOperations, chain: table.Chain, write: Send) -> None:
        """Raise ``NoRecipient`` unless the journal has the job, or an undelivered write may start it."""
        with suppress(NoRecipient):
            write.find_inbox(storage)
            return
        cursor = max((seq for name, seq in storage.read_cursors().items() if chain.store in name), default=0)
        pending = reversed(list_pending_writes(self.session.connection))
        own = (one.entry for one in pending if isinstance(one, OutboxResult))
        stored = chain.list_entries(cursor, mentioning=[write.target, *REVIVING_NAMES])
        entries = itertools.chain(own, (entry for entry, _ in stored))
        if table.exists(chain.alias) and not any(one.write.may_start(write.target) for one in entries):
            write.find_inbox(storage)  # The recipient's row may have been delivered in the meantime.

    def call_owner[T](self, call: Callable[[JournalOperations], T]) -> T:
        """Call the owner. Raise ``Unavailable`` if it is unavailable and the caller must not wait.

        A web process and an open transaction never wait, and a job always does. Any other caller waits only if
        no other process is opening the store.
        """
        if is_setting_up():  # Like DuringSetup, leave no connection open.
            with closing(journal_connection.running_owner(self._options)) as owner:
                return self._call_owner(call, owner)
        return self._call_owner(call, self.running_owner)

    def _call_owner[T](self, call: Callable[[JournalOperations], T], owner: RemoteStore) -> T:
        if not self.session.is_joined() and active_run():
            return call(self._store)
        if not (self.session.is_joined() or db.serves_requests.is_set()):
            try:
                return call(owner)
            except Unavailable:
                if self._options.dedicated_owner or self.journal.is_locked():
                    raise
            return call(self._store)
        last_timeout = self.journal.run / "last-timeout"
        with suppress(OSError):
            if abs(time.time() - last_timeout.stat().st_mtime) < PAUSE_S:
                raise Unavailable(f"The owner of the journal at {self.journal.directory} is not responding.")
        deadline = time.monotonic() + RESPONSE_TIMEOUT_S
        try:
            return call(owner.with_deadline(deadline))
        except Unavailable:
            if time.monotonic() >= deadline:
                with suppress(OSError):
                    write_file(last_timeout)
            raise

    def deliver(self, storage: JournalOperations, *, applied: bytes | None = None) -> None:
        """Deliver the committed rows, if there is an outbox. Call it in autocommit mode."""
        chain = self._chain or self.find_chain()
        self._head = chain and relay.deliver(storage, chain, known=self._head, applied=applied)

    def fetch(self, posted: OutboxResult[Any], storage: JournalOperations) -> None:
        """Deliver the committed rows, and set the ``response`` of a write and of the next ones that succeeded."""
        self.deliver(storage)
        requests = range(posted.entry.request + 1, posted.entry.request + _RESULT_BATCH)
        later = [one for request in requests if (one := self._posted.get(request))]
        keys = [(one.entry.sender, one.entry.request) for one in (posted, *later)]
        posted.response, *results = storage.read_results(keys)
        for one, (result, error) in zip(later, results, strict=True):
            if not error:  # A write that another transaction has not committed yet also has an error.
                one.response = result, None

    def deliver_later(self, posted: OutboxResult[Any] | None = None) -> None:
        """Have a background thread wait for an owner or start one, and then finish the delayed writes."""
        if posted is not None:
            self._waiting.append(posted)
        if not self._is_closed and self._is_delivering.acquire(blocking=False):
            try:
                threading.Thread(target=self._deliver_waiting, name="belay-outbox", daemon=True).start()
            except RuntimeError:  # No thread is available. The owner delivers the write.
                self._is_delivering.release()

    def _deliver_waiting(self) -> None:
        has_warned = False
        while not self._is_closed:
            try:
                self._store.check_room(0)  # Waits for an owner.
                while self._waiting:
                    with relay.own_connection(self.session.alias):
                        self.fetch(self._waiting[0], self._store)
                        self._waiting[0].finish()
                    self._waiting.popleft()
                break
            except Exception as error:
                if not has_warned:
                    logger.warning("Waiting for the journal owner: %s", error)
                has_warned = True
                time.sleep(PAUSE_S)
        connections.close_all()
        self._is_delivering.release()
        if self._waiting:
            self.deliver_later()
