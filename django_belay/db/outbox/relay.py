"""Deliver the committed rows of the outbox to the journal. Any number of processes may do this at once."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from django.db import connections

from django_belay import conf
from django_belay.db.database_tie import database_tie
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
    if (head := chain.read_head()) is None or head == known:
        return head
    cursors = storage.read_cursors()
    if not head.database:
        _resume(chain, cursors)
        if not ((head := chain.read_head()) and head.database):
            return None
    delivered = _select_chains(cursors, chain, head)
    # The default journal has only one database. If it knows another, this one has lost all earlier rows.
    start = 1 if cursors and not delivered and database_tie() else 0
    cursor = delivered.pop(chain, start)
    for one, after in [*delivered.items(), (chain, cursor)]:
        last = head if one == chain and head.seq >= after else one.read_head()  # The cursor may be newer.
        if last and last.seq < after:
            one.add(None, now=conf.clock().now(), after=after)  # This row shows the journal what was lost.
            last = one.read_head()
        while last and after < last.seq and (rows := one.read(after, omit=applied)):
            if rows[-1].seq < last.seq:
                rows = _without_late_steps(rows)
            storage.deliver_rows(f"{head.database}:{one.store}", rows, start=start, now=conf.clock().now())
            after = rows[-1].seq
    return head


def _resume(chain: Chain, cursors: Mapping[str, int]) -> None:
    """Continue after the last delivered rows in a table that was emptied. A restored one would have an identity."""
    database = max(cursors, key=cursors.__getitem__, default="").partition(":")[0]
    delivered = _select_chains(cursors, chain, Head(database, 0))
    set_identity(chain.alias, database, {one.store: seq for one, seq in delivered.items()})
    logger.warning("The table belay_outbox was emptied. Any writes that had not been delivered are lost.")


def _without_late_steps(rows: list[OutboxRow]) -> list[OutboxRow]:
    """End a batch before a step in its second half. The journal may need a later row: the enqueue of its job."""
    for index in range(len(rows) // 2 + 1, len(rows)):
        if (entry := rows[index].entry) and isinstance(entry.write, RecordStep):
            return rows[:index]
    return rows


def _select_chains(cursors: Mapping[str, int], chain: Chain, head: Head) -> dict[Chain, int]:
    """Return the cursors of a database's chains. A salvaged store has a new ID, and the chains of the original."""
    names = {name.partition(":"): cursor for name, cursor in cursors.items()}
    return {
        chain._replace(store=store): cursor
        for (database, _, store), cursor in names.items()
        if database == head.database
    }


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
        if not any(chain.prune(cursor) for chain, cursor in delivered.items()):
            self._prune_at = time.monotonic() + KEEP_S
