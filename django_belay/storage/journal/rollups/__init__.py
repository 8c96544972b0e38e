"""Roll-ups in an SQLite file next to the store, which must not contain other files.

Processes open the file themselves, once per operation, so roll-ups never delay the journal owner.
"""

import os
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Final

import orjson

from django_belay._platform import files
from django_belay.exceptions import Contended, StorageError
from django_belay.storage.base.rollups import WRITER_TTL_S, Rollup, dump_cutoffs, dump_rollups, load_rollups
from django_belay.storage.journal.files import disk

FILE_NAME: Final = "history.sqlite3"
BUSY_S: Final = 2.0


class JournalRollups:
    """A :class:`~django_belay.storage.base.rollups.RollupStore` in a journal's directory."""

    def __init__(self, directory: str | Path) -> None:
        self._path = Path(directory, FILE_NAME).absolute()

    def add(self, rollups: Iterable[Rollup], *, writer: str, batch: int, now: int) -> None:
        params = {"rollups": dump_rollups(rollups), "writer": writer, "batch": batch, "now": now}
        with self._connect(create=True) as connection:
            if connection.execute(_statement("accept_batch"), params).rowcount:
                connection.execute(_statement("add_rollups"), params)

    def read(
        self, periods: Sequence[tuple[int, int]], *, queue: str | None = None, kind: str | None = None
    ) -> list[Rollup]:
        params = {"periods": orjson.dumps(periods).decode(), "queue": queue, "kind": kind}
        with self._connect() as connection:
            rows = connection.execute(_statement("read_rollups"), params).fetchall()
        return load_rollups(rows)

    def prune(self, *, now: int) -> int:
        with self._connect() as connection:
            connection.execute(_statement("prune_writers"), {"written_before": now - WRITER_TTL_S})
            return connection.execute(_statement("prune_rollups"), {"cutoffs": dump_cutoffs(now)}).rowcount

    @contextmanager
    def _connect(self, *, create: bool = False) -> Iterator[sqlite3.Connection]:
        """Yield a connection and commit afterward. A missing file is treated as an empty one."""
        try:
            if create:
                self._create()
            uri = f"{self._path.as_uri()}?mode=rw" if create or self._path.exists() else ":memory:"
            with closing(sqlite3.connect(uri, uri=True, timeout=BUSY_S)) as connection, connection:
                connection.executescript(_statement("schema"))
                yield connection
        except (sqlite3.Error, OSError) as error:
            is_busy = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY
            raise (Contended if is_busy else StorageError)(f"Cannot use {self._path}: {error}") from error

    def _create(self) -> None:
        """Create the file if needed, accessible only to the user that the journal belongs to."""
        with suppress(FileExistsError):
            os.close(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | files.OPEN_FLAGS, 0o600))
            disk.inherit_user(self._path)


@cache
def _statement(name: str) -> str:
    return resources.files(__package__).joinpath("sql", f"{name}.sql").read_text(encoding="utf-8")
