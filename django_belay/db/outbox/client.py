"""Make the writes of application code without depending on the journal owner.

In a transaction, a write becomes a row of the outbox, which is delivered after the commit. Outside one, it goes
straight to the owner, after any earlier rows, and becomes a row only if the owner does not answer. It has the
same identity both ways, so it is applied once.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from itertools import count
from typing import Any, Final, TypeVar, cast

from django.db import DatabaseError, Error, OperationalError, connections

from django_belay import conf, db
from django_belay.contract.workflow_graph import duplicate_workflow_error
from django_belay.db import journal_connection
from django_belay.db.outbox import relay, table
from django_belay.db.transactions import CallersTransaction
from django_belay.deferred import JoiningDeferred
from django_belay.engine.run import active_run
from django_belay.exceptions import BelayError, JournalLocked, NoRecipient, Unavailable
from django_belay.storage.base.writes import BaseWrite, Enqueue, Send, Write
from django_belay.storage.journal.rpc.connection import UnknownOperation
from django_belay.storage.journal.rpc.errors import decode_error
from django_belay.storage.journal.rpc.handshake import ConnectionRejected
from django_belay.storage.journal.rpc.owner import ensure_store
from django_belay.storage.journal.store import responses
from django_belay.storage.journal.store.outbox import Entry
from django_belay.storage.journal.store.store import JournalOperations
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

R = TypeVar("R")
T = TypeVar("T")

#: How long a web process or an open transaction waits for the owner's response.
RESPONSE_TIMEOUT_S: Final = 0.3
#: How long it then goes on without the owner, so that a request with many writes waits only once.
PAUSE_S: Final = 1.0
_MAX_WAITING: Final = 10_000


class Posted(JoiningDeferred[T]):
    """The result of a write that is made through the outbox. It runs even if this process dies."""

    def __init__(
        self, outbox: Outbox, entry: Entry, then: Callable[[Any], T], on_delay: Callable[[], object]
    ):
        super().__init__(self._convert, str(entry.write))
        self.identity = entry.sender, entry.request
        self._outbox, self._then, self._on_delay = outbox, then, on_delay
        self._response: tuple[Any, Any] = None, None
        self._finished = threading.Event()

    def run(self) -> None:
        """Deliver the committed row if the owner is there, and otherwise leave that to the background."""
        try:
            self._outbox.ask(self.fetch)
        except (BelayError, Error):
            self.delay()

    def delay(self) -> None:
        self.is_delayed = True
        JoiningDeferred(self._on_delay, self._description).run()
        self._outbox.fetch_later(self)

    def fetch(self, storage: JournalOperations) -> None:
        self._outbox.deliver(storage)
        self._response = storage.read_result(*self.identity)
        super().run()
        self._finished.set()

    def _convert(self) -> T:
        if not self.is_delayed:  # Otherwise the owner may still read a direct request that timed out.
            self._outbox.free_senders.append(self.identity[0])
        if self._response[1]:
            raise decode_error(self._response[1], self._response[1][1])
        return self._then(responses.unpack(self._response[0]))

    def get(self) -> T:
        if self.is_delayed and not self.is_done:
            self._outbox.fetch_later(self)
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
        self._options, self._store = options, store
        self._hurried = journal_connection.running_owner(options, RESPONSE_TIMEOUT_S)
        self._unhurried = journal_connection.running_owner(options, journal_connection.REQUEST_TIMEOUT_S)
        self._paused_until = 0.0
        self._requests = count(1)
        self._chain: table.Chain | None = None
        self._head: table.Head | None = None
        self._waiting: deque[Posted[Any]] = deque(maxlen=_MAX_WAITING)
        self._is_fetching = threading.Lock()
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self._hurried.close()
        self._unhurried.close()

    def find_chain(self) -> table.Chain | None:
        """Return the store's chain, or ``None`` if the store is unusable. The first call creates the store."""
        options = self._options
        with suppress(OSError, BelayError):
            if not (self._chain or options.dedicated_owner or self.journal.store.exists()):
                ensure_store(self.journal, journal_connection.owner_options(options), now=conf.clock().now())
            self._chain = table.Chain(self.session.alias, self.journal.read_store_id())
            return self._chain
        return None

    def post(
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
            on_delay: Called if the write is committed while the owner is away.
            key: Makes the row unique. A second one raises ``IntegrityError``.
        """
        if (chain := self.find_chain()) is None or self.session.has_failed():
            return None
        sender = os.urandom(8).hex()
        with suppress(IndexError):
            sender = self.free_senders.pop()
        entry = Entry(sender, next(self._requests), cast(Write, write))
        posted = Posted(self, entry, then, on_delay)
        if self.session.is_joined():
            is_atomic = self.session.connection.in_atomic_block  # A manual transaction has no commit hook.
            is_added = is_atomic and self._check(chain, entry.write) and _add(chain, entry, now, key)
            return posted.schedule(chain.alias) if is_added else None
        try:
            if self.ask(self._try_deliver) is None:
                return None
            result = self.ask(lambda storage: storage.apply_entry(entry, now=now))
            self.free_senders.append(sender)
        except (Unavailable, JournalLocked) as error:
            if isinstance(error.__cause__, ConnectionRejected):
                raise
            if _add(chain, entry, now, key):
                posted.delay()
                return posted
            result = self._store.apply_entry(entry, now=now)
        return JoiningDeferred.of(then(responses.unpack(result)))

    def _check(self, chain: table.Chain, write: Write) -> bool:
        """Raise the errors that can be known before the commit. Return whether the owner can take the write."""
        jobs = (
            len(write.jobs) if isinstance(write, Enqueue) else isinstance(write, Send) and bool(write.start)
        )

        def check(storage: JournalOperations) -> None:
            storage.check_room(int(jobs))
            if (
                isinstance(write, Enqueue)
                and write.workflow_id
                and storage.workflow_states(write.workflow_id)
            ):
                raise duplicate_workflow_error(write.workflow_id)
            if isinstance(write, Send):
                # Read the cursor first, because the recipient's row may be delivered at any moment.
                cursor = max(
                    (seq for name, seq in storage.read_cursors().items() if chain.store in name), default=0
                )
                try:
                    write.find_inbox(storage)
                except NoRecipient:
                    if table.exists(chain.alias) and not any(
                        entry.write.may_start(write.target) for entry in chain.list_entries(cursor)
                    ):
                        raise

        try:
            with suppress(Unavailable):
                self.ask(check)
        except UnknownOperation:  # The owner runs a release without the outbox.
            return False
        return True

    def ask(self, call: Callable[[JournalOperations], T]) -> T:
        """Call the owner. Raise ``Unavailable`` if it is away and the caller must not wait.

        A web process and an open transaction never wait, and a job always does. Any other caller waits only if
        no other process is opening the store.
        """
        if not self.session.is_joined() and active_run():
            return call(self._store)
        if not (self.session.is_joined() or db.serves_requests.is_set()):
            try:
                return call(self._unhurried)
            except Unavailable:
                if self._options.dedicated_owner or self.journal.is_locked():
                    raise
            return call(self._store)
        if (started_at := time.monotonic()) < self._paused_until:
            raise Unavailable(f"The owner of the journal at {self.journal.directory} is not responding.")
        try:
            return call(self._hurried)
        except Unavailable:
            if time.monotonic() - started_at >= RESPONSE_TIMEOUT_S:
                self._paused_until = time.monotonic() + PAUSE_S
            raise

    def deliver(self, storage: JournalOperations) -> table.Head | None:
        """Deliver the committed rows, and return ``None`` if there is no outbox. Call it in autocommit mode."""
        chain = self._chain or self.find_chain()
        head = self._head = relay.deliver(storage, chain, known=self._head) if chain else None
        return head

    def _try_deliver(self, storage: JournalOperations) -> table.Head | None:
        """Like ``deliver()``, but return ``None`` if the database is down or the owner is too old."""
        with suppress(DatabaseError, UnknownOperation):
            return self.deliver(storage)
        return None

    def fetch_later(self, posted: Posted[Any] | None = None) -> None:
        """Have a background thread wait for an owner, deliver a write and read its result."""
        if posted is not None:
            self._waiting.append(posted)
        if self._waiting and not self._is_closed and self._is_fetching.acquire(blocking=False):
            try:
                threading.Thread(target=self._fetch_waiting, name="belay-outbox", daemon=True).start()
            except RuntimeError:  # No thread is available. The owner delivers the write.
                self._is_fetching.release()

    def _fetch_waiting(self) -> None:
        has_warned = False
        while self._waiting and not self._is_closed:
            posted = self._waiting.popleft()
            try:
                self._store.check_room(0)  # Waits for an owner.
                with relay.own_connection(self.session.alias):
                    posted.fetch(self._store)
            except Exception as error:
                if not has_warned:
                    logger.warning("Writes are waiting in the outbox: %s", error)
                has_warned = True
                self._waiting.appendleft(posted)
                time.sleep(PAUSE_S)
        connections.close_all()
        self._is_fetching.release()
        self.fetch_later()


def _add(chain: table.Chain, entry: Entry, now: datetime, key: str | None) -> bool:
    """Insert an entry's row, and return whether the database could take it."""
    body, is_sqlite = table.encode(entry), connections[chain.alias].vendor == "sqlite"
    # SQLite is not asked first, because a deferred transaction that has read cannot wait for the write lock.
    if not (is_sqlite or table.exists(chain.alias)):
        return False
    try:
        chain.add(body, now=now, key=key)
    except OperationalError as error:
        # A transaction that cannot get the lock has written nothing that the entry could belong to.
        code = getattr(error.__cause__, "sqlite_errorname", "")
        if code.startswith(("SQLITE_BUSY", "SQLITE_READONLY")):
            logger.warning(
                "Could not use the outbox while %s, so the journal must be available: %s", entry.write, error
            )
        elif not is_sqlite or table.exists(chain.alias):
            raise
        return False
    return True
