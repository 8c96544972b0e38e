"""The ``belay_outbox`` table.

Each store has its own chain of rows, because several hosts may share a database. Rows are numbered in commit
order. SQLite has one writer at a time, so a row is numbered when it is inserted. On a database server, rows are
numbered after they have committed, so that open transactions never wait for each other. The numbers follow the
clock, so a restored database does not repeat them.

The queries bypass the ORM, so that neither a router nor a query cache can answer them with old rows.
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, NamedTuple

import orjson
from django.apps.registry import Apps
from django.db import (
    DatabaseError,
    IntegrityError,
    InterfaceError,
    OperationalError,
    connections,
    models,
    transaction,
)

from django_belay import conf
from django_belay.conf._default_journal import sqlite_file
from django_belay.storage.base.writes import Enqueue, Entry, Write
from django_belay.storage.journal.rpc.codec import build_codec
from django_belay.storage.journal.rpc.frames import REQUEST_BYTES, TooMuch, encode_frame
from django_belay.storage.journal.store.outbox import OutboxRow

#: How long rows are kept, so that a journal that is restored from an older backup can receive them again.
KEEP_S: Final = 3600
MAX_BODY_BYTES: Final = REQUEST_BYTES - 1024
_BATCH_BYTES: Final = 2**20
#: A body of this size fits in a statement without asking MySQL for its limit.
_SMALL_BYTES: Final = 2**18
_ENTRY: Final = build_codec(Entry, where="outbox")
_TIME: Final = build_codec(datetime | None, where="outbox")
_IS_WRITABLE: Final = {
    "sqlite": "SELECT 1 FROM sqlite_master WHERE name = 'belay_outbox'",
    "mysql": "SHOW TABLES LIKE 'belay_outbox'",
    "postgresql": "SELECT 1 WHERE has_table_privilege(to_regclass('belay_outbox'), 'INSERT') "
    "AND current_setting('transaction_read_only') = 'off'",
}
_INSERT: Final = (
    "INSERT INTO belay_outbox (store, row_key, body, written_at, lowest_seq) VALUES (%s, %s, %s, %s, %s)"
)
_INSERT_NUMBERED: Final = (
    "INSERT INTO belay_outbox (store, row_key, body, written_at, previous_seq, seq) "
    "SELECT %s, %s, %s, %s, newest, MAX(newest + 1, %s) "
    "FROM (SELECT COALESCE(MAX(seq), 0) AS newest FROM belay_outbox WHERE store = %s)"
)
VENDORS: Final = frozenset(_IS_WRITABLE)


class Head(NamedTuple):
    """The random identity of the table, or ``""`` if it was deleted, and the number of a chain's last row, or 0."""

    database: str
    seq: int


def exists(alias: str) -> bool:
    """Return whether a database has an outbox that this connection can write to."""
    return is_supported(alias) and bool(_read(alias, _IS_WRITABLE[connections[alias].vendor]))


def is_supported(alias: str) -> bool:
    """Return whether a database can have an outbox. This never creates a missing SQLite file."""
    vendor = connections[alias].vendor
    return os.path.exists(sqlite_file(alias) or "") if vendor == "sqlite" else vendor in VENDORS


def create(alias: str) -> None:
    """Create the table if it is missing. Like ``django_migrations``, it is not flushed or dumped."""

    class Row(models.Model):  # noqa: DJ008
        id: Any = models.BigAutoField(primary_key=True)
        store: Any = models.CharField(max_length=32)
        seq: Any = models.BigIntegerField(null=True)
        lowest_seq: Any = models.BigIntegerField(null=True)
        previous_seq: Any = models.BigIntegerField(null=True)
        written_at: Any = models.BigIntegerField(null=True)
        row_key: Any = models.CharField(max_length=64, null=True, unique=True)  # noqa: DJ001
        body: Any = models.BinaryField(null=True)

        class Meta:
            apps = Apps()
            app_label = "belay"
            db_table = "belay_outbox"
            unique_together = (("store", "seq"),)

    if is_supported(alias) and not exists(alias):
        with connections[alias].schema_editor() as editor:
            editor.create_model(Row)
        set_identity(alias, None, {})


def set_identity(alias: str, database: str | None, cursors: Mapping[str, int]) -> None:
    """Give a table without an identity this one or a new one, and make its chains look as if they were pruned.

    Args:
        cursors: The number of the last delivered row of each store.
    """
    identify = "INSERT INTO belay_outbox (store, seq, row_key) VALUES ('', 0, %s)"
    find = "SELECT 1 FROM belay_outbox WHERE store = %s AND seq = %s"
    insert = "INSERT INTO belay_outbox (store, seq, previous_seq, written_at) VALUES (%s, %s, 0, %s)"
    link = "UPDATE belay_outbox SET previous_seq = %s WHERE store = %s AND seq > %s AND previous_seq < %s"
    with suppress(IntegrityError), transaction.atomic(using=alias):  # Another process may be first.
        _query(alias, identify, database or os.urandom(8).hex())
        for store, seq in cursors.items():
            if not _query(alias, find, store, seq):
                _query(alias, insert, store, seq, _TIME.to_json(conf.clock().now()))
                _query(alias, link, seq, store, seq, seq)


def is_locked(error: DatabaseError) -> bool:
    """Return whether an error means that SQLite did not grant its write lock."""
    return getattr(error.__cause__, "sqlite_errorname", "").startswith(("SQLITE_BUSY", "SQLITE_READONLY"))


def encode(entry: Entry) -> bytes:
    """Return the body of an entry's row. Raise ``TooMuch`` if the row would not fit in a request."""
    subject = f"The journal request for {entry.write}"
    try:
        return encode_frame(_ENTRY.to_json(entry), limit=MAX_BODY_BYTES, subject=subject)[4:]
    except TooMuch as error:
        if getattr(entry.write, "history", None):
            error.args = (f"{subject} is too large with its kept steps. Fork from an earlier step.",)
        raise


class Chain(NamedTuple):
    """The rows for one store, on the calling thread's connection."""

    alias: str
    store: str

    def try_add(self, entry: Entry, *, now: datetime, key: str | None = None) -> bool:
        """Insert an entry's row, or return ``False`` if there is no table or the row is too large for the database.

        Raises:
            TooMuch: The row is too large for the journal, or is a batch that the database can take in parts.
        """
        # SQLite is not asked first, because a deferred transaction that has read cannot wait for the lock.
        is_sqlite = connections[self.alias].vendor == "sqlite"
        try:
            if not is_sqlite and not exists(self.alias):
                return False
            body = encode(entry)
            if self.has_room(body):
                self.add(body, now=now, key=key)
                return True
        except DatabaseError:
            if is_sqlite and not exists(self.alias):
                return False
            raise
        write = entry.write
        can_be_split = isinstance(write, Enqueue) and len(write.jobs) > 1 and not write.workflow_id
        if can_be_split:
            raise TooMuch(f"The row for {write} exceeds the database's max_allowed_packet.")
        return False

    def has_room(self, body: bytes) -> bool:
        """Return whether a body fits in a statement. MySQL closes the connection if it doesn't."""
        if len(body) <= _SMALL_BYTES or connections[self.alias].vendor != "mysql":
            return True
        [(limit,)] = self._query("SELECT @@max_allowed_packet")
        return bool(2 * len(body) + 1024 <= limit)  # The driver may send each byte as two characters.

    def has_key(self, key: str) -> bool:
        return bool(self._query("SELECT 1 FROM belay_outbox WHERE row_key = %s", key))

    def add(self, body: bytes | None, *, now: datetime, key: str | None = None, after: int = 0) -> None:
        """Insert a row that will be numbered above ``after``. Raise ``IntegrityError`` if the key is in use."""
        values = self.store, key, body, _TIME.to_json(now), _next_seq(after)
        if connections[self.alias].vendor == "sqlite":
            self._query(_INSERT_NUMBERED, *values, self.store)
        else:
            self._query(_INSERT, *values)

    def add_with_timeout(self, body: bytes | None, *, now: datetime, timeout_s: float) -> bool:
        """Commit a row, but wait at most ``timeout_s`` for SQLite's lock. Return whether it was added."""
        with ExitStack() as stack:
            connection = connections[self.alias]
            if connection.vendor == "sqlite":
                [(usual_ms,)] = self._query("PRAGMA busy_timeout")
                if connection.connection.in_transaction:  # Raw SQL began it, and may roll it back.
                    return False
                stack.callback(self._query, f"PRAGMA busy_timeout = {usual_ms:d}")
                self._query(f"PRAGMA busy_timeout = {min(usual_ms, int(timeout_s * 1000)):d}")
            self.add(body if body and self.has_room(body) else None, now=now)
        return True

    def read_head(self) -> Head | None:
        """Number the new rows and return the head, or ``None`` if there is no table. Call it in autocommit mode."""
        try:
            found = is_supported(self.alias) and _read(
                self.alias,
                "SELECT row_key, (SELECT COALESCE(MAX(seq), 0) FROM belay_outbox WHERE store = %s), "
                "EXISTS (SELECT 1 FROM belay_outbox WHERE store = %s AND seq IS NULL) "
                "FROM belay_outbox WHERE store = ''",
                *(self.store, self.store),
            )
        except DatabaseError:
            if exists(self.alias):
                raise
            return None
        for database, seq, has_new in found or ():
            return Head(database, self._number_rows() if has_new else seq)
        return Head("", 0) if is_supported(self.alias) else None

    def _number_rows(self) -> int:
        """Give the new rows ascending numbers and times. A row in a restored backup gets the same number again."""
        last = (
            "SELECT seq, written_at FROM belay_outbox WHERE store = %s AND seq > 0 ORDER BY seq DESC LIMIT 1"
        )
        new = (
            "SELECT id, lowest_seq, written_at FROM belay_outbox WHERE store = %s AND seq IS NULL ORDER BY id"
        )
        update = "UPDATE belay_outbox SET previous_seq = %s, seq = %s, written_at = %s WHERE id = %s"
        with transaction.atomic(using=self.alias):
            self._query("UPDATE belay_outbox SET seq = 0 WHERE store = '' AND seq = 0")  # Takes a lock.
            [(seq, at)] = self._query(last, self.store) or [(0, 0)]
            for pk, lowest, written_at in self._query(new, self.store):
                previous, seq = seq, max(seq + 1, lowest)
                at = max(written_at, min(at + 1000, _TIME.to_json(conf.clock().now())))
                self._query(update, previous, seq, at, pk)
        return int(seq)

    def read(self, after: int, *, omit: bytes | None = None) -> list[OutboxRow]:
        """Return as many of the rows after a number as suit one request. One whose body is ``omit`` is empty."""
        rows: list[OutboxRow] = []
        size = 0
        for seq, at, previous_seq, previous_at, body in self._query(
            "SELECT a.seq, a.written_at, a.previous_seq, b.written_at, a.body FROM belay_outbox a "
            "LEFT JOIN belay_outbox b ON b.store = a.store AND b.seq = a.previous_seq "
            "WHERE a.store = %s AND a.seq > %s ORDER BY a.seq LIMIT 100",
            *(self.store, after),
        ):
            needed = None if body == omit else body
            size += len(needed or b"")
            if size > _BATCH_BYTES and rows:
                break
            entry, error = _decode(needed)
            rows.append(
                OutboxRow(seq, _TIME.from_json(at), previous_seq, _TIME.from_json(previous_at), entry, error)
            )
        return rows

    def list_entries(
        self, after: int, *, mentioning: Iterable[int | str]
    ) -> Iterator[tuple[Entry, datetime]]:
        """Yield the entries after a number with their times, including those of the caller's open transaction.

        Args:
            mentioning: Skip the entries that contain none of these values, because decoding them is slow.
        """
        texts = [orjson.dumps(value) for value in mentioning]
        select = "SELECT body, written_at FROM belay_outbox WHERE store = %s AND (seq > %s OR seq IS NULL) ORDER BY id"
        for body, at in self._query(select, self.store, after):
            if not body or not any(text in bytes(body) for text in texts):
                continue
            entry, _ = _decode(body)
            if entry is not None:
                yield entry, _TIME.from_json(at)

    def rewrite(
        self, may_match: Callable[[bytes], bool], change: Callable[[Write, datetime], Write | None]
    ) -> None:
        """Replace the write of each numbered row whose body may match. Without a write, a row only marks a moment."""
        select = "SELECT id, seq, body, written_at FROM belay_outbox WHERE store = %s AND seq > %s ORDER BY seq LIMIT 100"
        seq = 0
        while rows := self._query(select, self.store, seq):
            for pk, _, body, at in rows:
                entry = _decode(body)[0] if body and may_match(bytes(body)) else None
                if entry and (write := change(entry.write, _TIME.from_json(at))) != entry.write:
                    new = None if write is None else encode(replace(entry, write=write))
                    self._query("UPDATE belay_outbox SET body = %s WHERE id = %s", new, pk)
            seq = rows[-1][1]

    def prune(self, delivered: int) -> bool:
        """Delete some old rows, and return whether there may be more. The last delivered row only loses its body."""
        old = self._query(
            "SELECT id, seq FROM belay_outbox WHERE store = %s AND seq <= %s AND (seq < %s OR body IS NOT NULL) "
            "ORDER BY seq LIMIT 2000",
            *(self.store, min(delivered, _next_seq(0) - KEEP_S * 10**6), delivered),
        )
        if old:
            with transaction.atomic(using=self.alias):
                for pk, seq in old:  # A range would make MySQL wait for open transactions.
                    if seq == delivered:
                        self._query("UPDATE belay_outbox SET body = NULL WHERE id = %s", pk)
                    else:
                        self._query("DELETE FROM belay_outbox WHERE id = %s", pk)
        return len(old) == 2000

    def _query(self, sql: str, *params: Any) -> list[Any]:
        return _query(self.alias, sql, *params)


def _query(alias: str, sql: str, *params: Any) -> list[Any]:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql, params)
        return list(cursor.fetchall()) if cursor.description else []


def _read(alias: str, sql: str, *params: Any) -> list[Any]:
    """Run a query, and reconnect outside a transaction if the server has closed the connection.

    A process that only enqueues jobs has no other reason to replace it.
    """
    connection = connections[alias]
    try:
        return _query(alias, sql, *params)
    except InterfaceError, OperationalError:
        is_joined = connection.in_atomic_block or not connection.autocommit
        if is_joined or connection.connection is None or connection.is_usable():
            raise
    # While the server is down, keep the broken connection. Without one, Django's get_autocommit() would fail.
    with closing(connection.copy()) as probe:
        probe.ensure_connection()
    connection.close()
    return _query(alias, sql, *params)


def _next_seq(after: int) -> int:
    return max(after + 1, time.time_ns() // 1000)


def _decode(body: bytes | None) -> tuple[Entry | None, str | None]:
    """Return a row's entry, or the reason that it cannot be read."""
    try:
        return None if body is None else _ENTRY.from_json(orjson.loads(body)), None
    except ValueError as error:
        return None, f"A row is damaged or was written by a newer release: {error}."
