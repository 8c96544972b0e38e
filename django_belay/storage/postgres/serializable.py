"""Insert jobs in a caller's SERIALIZABLE transaction without reading the tables.

PostgreSQL remembers what such a transaction reads by index page, and aborts one of two transactions that each write
to a page that the other has read. Looking up a unique key before inserting it would make unrelated requests do that.
The check for ``ON CONFLICT`` is not remembered, so the keys are left to it.

At that level, the statements that look up keys do nothing until they are told whether to. The other
levels therefore need no further statement.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass

from psycopg.errors import SerializationFailure

from django_belay.exceptions import Contended
from django_belay.records.debounce import is_debounced
from django_belay.records.lines import SERIAL_LINE
from django_belay.records.messages import digest
from django_belay.storage.postgres.session import Params, Rows, Run, Session, Transaction, atomically


class _Undo(Exception):
    """Rolls back to a savepoint."""


@dataclass(frozen=True, slots=True)
class BlindWriter:
    """Writes on a connection whose isolation level the caller has chosen."""

    session: Session
    savepoint: Callable[[], AbstractContextManager[object]]

    def insert(self, run: Run, params: Params, erased_keys: list[str], kept_names: list[str]) -> Rows:
        """Run ``insert_jobs``, and let it look up the keys only if one of them is in use."""

        def insert(_: object) -> Rows:
            with self._attempt():
                rows = run("insert_jobs", {**params, "looks_up": False})
                # These forms come second, because erasing and pruning replace a job's key with them.
                if all(is_added for _, is_added, *_ in rows) and self._are_free(erased_keys, kept_names):
                    return rows
                raise _Undo
            return run("insert_jobs", {**params, "looks_up": True})

        return atomically(self.session, insert)

    def look_up(self, name: str, params: Params) -> Rows:
        """Run a statement that finds the holders of ``params["keys"]``, unless a write shows that they have none."""
        rows = self.session.run(name, {**params, "looks_up": None})
        if not rows or rows[0][0] is not None:
            return rows
        keys = sorted(set(map(str, params["keys"])))

        def look_up(transaction: Transaction) -> Rows:
            # No unique index covers the jobs that wait in a line.
            has_line = any(key.startswith(SERIAL_LINE) or is_debounced(key) for key in keys)
            if not has_line and self._are_free(keys, list(map(digest, keys))):
                return []
            return transaction.run(name, {**params, "looks_up": True})

        return atomically(self.session, look_up)

    def _are_free(self, keys: list[str], kept_names: list[str]) -> bool:
        """Return whether rows with these keys can be inserted, and leave none."""
        if not (keys or kept_names):
            return True
        inserted = 0
        with self._attempt():
            if keys:
                inserted += len(self.session.run("probe_keys", {"keys": keys}))
            inserted += len(self.session.run("probe_kept_keys", {"names": kept_names}))
            raise _Undo
        return inserted == 2 * len(keys) + len(kept_names)

    @contextmanager
    def _attempt(self) -> Iterator[None]:
        """Roll a block back if it raises ``_Undo``, or meets a key whose holder has changed since the snapshot."""
        try:
            with suppress(_Undo), self.savepoint():
                yield
        except Contended as error:
            if not isinstance(error.__cause__, SerializationFailure):
                raise
