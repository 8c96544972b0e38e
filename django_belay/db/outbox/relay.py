"""Deliver the committed rows of the outbox to the journal. Any number of processes may do this at once."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from django.db import connections

from django_belay import conf
from django_belay.db.database_tie import database_tie
from django_belay.db.outbox.table import KEEP_S, Chain, Head, exists, is_supported
from django_belay.exceptions import Unavailable
from django_belay.storage.journal.store.store import JournalOperations, JournalStore
from django_belay.storage.journal.store.timestamps import floor_ms, to_datetime
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.journal")

#: How often the owner looks for rows that their senders could not deliver.
POLL_S: Final = 1.0
PRUNE_INTERVAL_S: Final = 60.0
#: How long the owner waits for a delivery when it starts or stops. The database may be locked or down.
WAIT_S: Final = 3.0


def deliver(
    storage: JournalOperations, chain: Chain, *, known: Head | None = None, timeout_s: float = math.inf
) -> Head | None:
    """Deliver a chain's committed rows and return its head, or ``None`` if there is no outbox.

    Args:
        known: The result of an earlier call. The journal is not contacted if the head is still the same.
        timeout_s: Raise ``Unavailable`` if rows remain after this long.
    """
    deadline = time.monotonic() + timeout_s
    if (head := chain.read_head()) is None or head == known:
        return head
    name, cursors = f"{head.database}:{chain.store}", storage.read_cursors()
    # The default journal has only one database. If it knows another, this one has lost all earlier rows.
    is_replaced = cursors and database_tie() and not any(key.startswith(head.database) for key in cursors)
    cursor = cursors.get(name, start := 1 if is_replaced else 0)
    if head.seq < cursor and (head := chain.read_head()) and head.seq < cursor:
        chain.add(None, now=conf.clock().now(), after=cursor)  # This row shows the journal what was lost.
        head = chain.read_head()
    while head and cursor < head.seq and (rows := chain.read(cursor)):
        if time.monotonic() > deadline:
            raise Unavailable("The outbox has too many rows to deliver now.")
        storage.deliver_rows(name, rows, start=start, now=conf.clock().now())
        cursor = rows[-1].seq
    return head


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
    """The journal owner's thread for delivering, marking and pruning the outbox."""

    def __init__(self, store: JournalStore, *, alias: str) -> None:
        self._store = store
        self._chain = Chain(alias, store.journal.store_id.hex())
        # On SQLite, a write can break a deferred transaction or an iterator() loop, so the owner rarely writes.
        self._may_write = connections[alias].vendor != "sqlite"
        self._prune_interval_s = PRUNE_INTERVAL_S if self._may_write else KEEP_S
        self._prune_at = time.monotonic() + self._prune_interval_s
        self._changed_at = 0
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
                if exists(self._chain.alias) and (head := self._chain.read_head()):
                    self._deliver_all(head.database)
            self._error = ""
        except Exception as error:
            if self._error != str(error):
                logger.warning("Could not deliver the outbox to the journal (will retry): %s", error)
            self._error = str(error)

    def _deliver_all(self, database: str) -> None:
        # A salvaged copy of a store has a new ID, and also receives the rows for the original.
        stores = [name.partition(":")[2] for name in self._store.read_cursors() if name.startswith(database)]
        is_pruning, has_pruned = time.monotonic() >= self._prune_at, False
        for store in dict.fromkeys([*stores, self._chain.store]):
            chain = self._chain._replace(store=store)
            if (head := deliver(self._store, chain)) and is_pruning:
                has_pruned |= chain.prune(head.seq)
            if head and chain == self._chain and (self._may_write or is_pruning):
                self._mark(head)
        if is_pruning and not has_pruned:
            self._prune_at = time.monotonic() + self._prune_interval_s

    def _mark(self, head: Head) -> None:
        """Add an empty row if unfinished jobs have changed since the last one, so that a restore is noticed."""
        with self._store.journal.lock:
            changed_at = self._changed_at = max([self._changed_at, *self._store.memory.changed_at.values()])
            self._store.memory.changed_at.clear()
        if changed_at and all(floor_ms(row.at) < changed_at for row in self._chain.read(head.seq - 1)):
            self._chain.add(None, now=max(conf.clock().now(), to_datetime(changed_at)))
            deliver(self._store, self._chain)
        self._changed_at = 0
