"""The storage that ``drain()`` uses inside a test's transaction, which no other connection can see."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from itertools import count
from threading import RLock

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_belay.db.job_connections.transactions import Write, is_write, repeat_writes
from django_belay.db.postgres import DjangoSession
from django_belay.storage.postgres.session import Params, Rows, Transaction

_write_numbers = count(1)


class SharedSession(DjangoSession):
    """A session that uses the jobs' own connection, in every thread.

    A worker's events, steps, costs and child jobs survive a rollback of the job's transaction, so their
    statements are repeated after one. The number of the last write is kept in a setting, which the rollback
    also reverts.
    """

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        super().__init__(connection.alias)
        self._connection = connection
        self._lock = RLock()
        self._writes: dict[int, Write] = {}

    @property
    def connection(self) -> BaseDatabaseWrapper:
        return self._connection

    def can_write(self) -> bool:
        """Return false while the job is in a transaction that has failed or is read-only."""
        with self._lock:
            return not self.has_failed() and not super()._run("is_transaction_read_only", None)[0][0]

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        with self._lock:
            self._repeat_lost_writes()
            earlier = dict(self._writes)
            # In another thread, atomic() would open that thread's own connection.
            is_own_thread = connections[self.alias] is self._connection
            try:
                with super().transaction() if is_own_thread else nullcontext():
                    yield self
            except BaseException:
                self._writes = earlier
                raise

    def _run(self, name: str, params: Params | None) -> Rows:
        with self._lock:
            self._repeat_lost_writes()
            rows = super()._run(name, params)
            if is_write(name) and self.is_in_callers_transaction():
                self._writes[number := next(_write_numbers)] = Write(name, params, rows)
                super()._run("mark_last_write", {"number": number})
            return rows

    def _repeat_lost_writes(self) -> None:
        if not self._writes:
            return
        [(last,)] = super()._run("read_last_write", None)
        writes, self._writes = self._writes, {}
        if self.is_in_callers_transaction():
            self._writes = {number: write for number, write in writes.items() if number <= last}
        repeat_writes([write for number, write in writes.items() if number > last], self)
