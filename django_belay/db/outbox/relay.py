"""Deliver the committed rows of the outbox to the journal. Any number of processes may do this at once.

A delivery compares two numbers: the *head*, which is the last row of a chain in the database, and the *cursor*,
which is the last row that the journal has. With a cursor of 20:

- A head of 20 leaves nothing to do.
- A head of 30 means that the rows after 20 are sent. The journal skips those that another process has sent meanwhile.
- A head of 10 means that the database was restored from a backup. An empty row is added and sent, from whose
  predecessor the journal learns how old the backup is. See :mod:`django_belay.storage.journal.store.outbox`.
"""

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Final

from django.db import connections

from django_belay import conf
from django_belay.db.outbox.table import KEEP_S, Chain, Head, exists, is_supported, set_identity
from django_belay.storage.base.writes import RecordStep
from django_belay.storage.journal.store.outbox import OutboxRow
from django_belay.storage.journal.store.store import JournalOperations, JournalStore
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.journal")

#: How often the owner looks for rows that their senders could not deliver.
POLL_S: Final = 1.0
#: How long the owner waits for a delivery when it starts or stops. The database may be locked or down.
WAIT_S: Final = 3.0


def deliver(
    storage: JournalOperations, chain: Chain, *, known: Head | None = None, applied: bytes | None = None
) -> Head | None:
    """Deliver a chain's committed rows and return its head, or ``None`` if there is no outbox.

    Args:
        known: The result of an earlier call. The journal is not contacted if the head is still the same.
        applied: The body of a row whose write the journal has. It is not sent again.
    """
    head = chain.read_head()
    if head is None or head == known:
        return head
    cursors = storage.read_cursors()
    if not head.database:  # The row with the table's identity is gone, so the table was emptied.
        _resume(chain, cursors)
        head = chain.read_head()
        if head is None or not head.database:
            return None

    delivered = _select_chains(cursors, chain, head)
    # A journal has only one database. If it knows another, this one has lost all earlier rows.
    # Starting after 1 instead of 0 makes the journal treat the first row as one that follows a restore.
    is_other_database = bool(cursors) and not delivered
    start = 1 if is_other_database else 0
    own_cursor = delivered.pop(chain, start)

    send = partial(_deliver_chain, storage, start=start, database=head.database, applied=applied)
    for earlier, cursor in delivered.items():  # The chains of stores that this one was salvaged from.
        send(earlier, earlier.read_head(), cursor)
    # If the cursor is ahead, another process may just have delivered rows that are newer than this head.
    own_head = head if head.seq >= own_cursor else chain.read_head()
    send(chain, own_head, own_cursor)
    return head


def _deliver_chain(
    storage: JournalOperations,
    chain: Chain,
    head: Head | None,
    cursor: int,
    *,
    start: int,
    database: str,
    applied: bytes | None,
) -> None:
    """Send a chain's rows from the cursor up to the head, in batches."""
    if head is not None and head.seq < cursor:
        chain.add(None, now=conf.clock().now(), after=cursor)  # This row shows the journal what was lost.
        head = chain.read_head()
    if head is None:
        return
    while cursor < head.seq:
        rows = chain.read(cursor, omit=applied)
        if not rows:
            return
        has_more = rows[-1].seq < head.seq
        if has_more:
            rows = _without_late_steps(rows)
        storage.deliver_rows(f"{database}:{chain.store}", rows, start=start, now=conf.clock().now())
        cursor = rows[-1].seq


def _resume(chain: Chain, cursors: Mapping[str, int]) -> None:
    """Continue after the last delivered rows in a table that was emptied. A restored one would have an identity."""
    latest_chain = max(cursors, key=lambda name: cursors[name], default="")
    database, _, _ = latest_chain.partition(":")
    delivered = _select_chains(cursors, chain, Head(database, 0))
    set_identity(chain.alias, database, {one.store: seq for one, seq in delivered.items()})
    logger.warning("The table belay_outbox was emptied. Any writes that had not been delivered are lost.")


def _without_late_steps(rows: list[OutboxRow]) -> list[OutboxRow]:
    """End a batch before a step in its second half. The journal may need a later row: the enqueue of its job."""
    for index in range(len(rows) // 2 + 1, len(rows)):
        entry = rows[index].entry
        if entry is not None and isinstance(entry.write, RecordStep):
            return rows[:index]
    return rows


def _select_chains(cursors: Mapping[str, int], chain: Chain, head: Head) -> dict[Chain, int]:
    """Return the cursors of a database's chains. A salvaged store has a new ID, and the chains of the original."""
    selected = {}
    for name, cursor in cursors.items():
        database, _, store = name.partition(":")
        if database == head.database:
            selected[Chain(chain.alias, store)] = cursor
    return selected


@contextmanager
def own_connection(alias: str) -> Iterator[None]:
    """Use the database in a background thread, without keeping a SQLite file open that may be replaced."""
    connection, is_reusable = connections[alias], False
    try:
        if is_supported(alias) and not connection.get_autocommit():
            connection.set_autocommit(True)
        yield
        is_reusable = connection.vendor != "sqlite" and not getattr(connection, "pool", None)
    finally:
        if not is_reusable:
            connection.close()


class Relay:
    """The journal owner's thread for delivering the rows that their senders have left, and for deleting old rows.

    It prunes only every hour and when it stops, because on SQLite a write can break another process's deferred
    transaction or ``iterator()`` loop.
    """

    def __init__(self, store: JournalStore, *, alias: str) -> None:
        self._store = store
        self._chain = Chain(alias, store.journal.store_id.hex())
        self._prune_at = time.monotonic() + KEEP_S
        self._error = ""
        self._started, self._stopping = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, name="belay-journal-relay", daemon=True)
        self._thread.start()
        self._started.wait(WAIT_S)

    def close(self) -> None:
        self._stopping.set()
        self._thread.join(WAIT_S)

    def _run(self) -> None:
        self._poll()
        self._started.set()
        while not self._stopping.wait(POLL_S):
            self._poll()
        self._prune_at = 0
        self._poll()
        connections.close_all()

    def _poll(self) -> None:
        try:
            with own_connection(self._chain.alias):
                head = deliver(self._store, self._chain) if exists(self._chain.alias) else None
                if head and time.monotonic() >= self._prune_at:
                    self._prune(head)
            self._error = ""
        except Exception as error:
            if self._error != str(error):
                logger.warning("Could not deliver the outbox to the journal (will retry): %s", error)
            self._error = str(error)

    def _prune(self, head: Head) -> None:
        # Steps and child jobs add no rows, but can be newer than a backup.
        if self._store.memory.indexes.open:
            self._chain.add(None, now=conf.clock().now())
            deliver(self._store, self._chain)
        delivered = _select_chains(self._store.read_cursors(), self._chain, head)
        has_more = any(chain.prune(cursor) for chain, cursor in delivered.items())
        if not has_more:  # Otherwise the next poll continues.
            self._prune_at = time.monotonic() + KEEP_S
