"""Copy a SQLite database together with its journal, for ``belay_journal backup`` and ``restore``.

While a backup has the database's write lock, nothing commits. It notes the sizes of the journal's files and begins a
read transaction in that time, so the two copies are what a crash of all processes would have left at one moment:

- A committed row of the outbox is in the database's copy. If the journal's copy lacks it, it is delivered after a restore.
- The journal may go on changing, but no step or ack in its copy follows a commit that the database's copy lacks.

The copy is written under a hidden name, and is renamed just before the journal's catalog is written. The catalog
has the copy's digest, which ties the two together, and the original's mode, because a backup is always private.
"""

import hashlib
import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, Final

from django.db import connections

from django_belay import conf, databases
from django_belay._platform import files
from django_belay.conf._default_journal import sqlite_file
from django_belay.exceptions import ConfigurationError, JournalError
from django_belay.storage.journal.files import disk, layout, writer_process
from django_belay.storage.journal.files.backup import CompanionEntry, CopyOptions
from django_belay.storage.journal.files.filesystem import check_durable
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.rpc.directory import JournalDirectory

LOCK_TIMEOUT_S: Final = 60.0
#: SQLite's own busy handler tries only ten times per second, and can miss every gap between a busy site's writes.
_POLL_S: Final = 0.001
_PAGES_PER_STEP: Final = 1024
#: SQLite applies such a file to any database that has the rest of its name.
_SIDE_FILES: Final = ("-wal", "-shm", "-journal")
#: The prefixes of SQLite's error names.
_DAMAGE_ERRORS: Final = ("SQLITE_CORRUPT", "SQLITE_NOTADB")
_DISK_ERRORS: Final = ("SQLITE_FULL", "SQLITE_IOERR")


class DatabaseCopy:
    """The ``Companion`` of a store's backup or restore. Use it inside ``open()``."""

    def __init__(
        self, source: str, destination: str, options: CopyOptions, progress: Callable[[int, int], None] | None
    ) -> None:
        self.source, self.destination = source, destination
        self._options, self._progress = options, progress
        self._sqlite = connections[_get_options().transaction_alias].Database  # type: ignore[attr-defined]
        self._name = os.path.basename(destination)
        #: The copy's current name, if it exists.
        self._created: str | None = None
        #: The permission bits of the project's database, if they are known.
        self._mode: int | None = None

    @contextmanager
    def open(self, *others: str) -> Iterator[None]:
        """Create the empty copy, and remove it if the block fails. It must be outside the ``others`` paths."""
        self._check_paths(others)
        parent = os.path.dirname(self.destination)
        with disk.wrap_os_errors(parent):
            self._parent = disk.open_path(parent)
        with closing(self._parent):
            check_durable(
                self._parent, self._options.durability, validated=self._options.validated_filesystem
            )
            try:
                self._create()
                yield
            except BaseException:
                if self._created:
                    with suppress(OSError):
                        disk.unlink(self._parent, self._created, "copy.database.unlink")
                raise

    def fix_moment(self) -> AbstractContextManager[None]:
        return nullcontext()

    def restore(self, entry: CompanionEntry | None) -> None:
        raise NotImplementedError

    def publish(self) -> CompanionEntry:
        assert self._created
        is_synced = self._options.durability == "sync"
        with disk.wrap_os_errors(self.destination):
            with closing(disk.open_file(self._parent, self._created)) as file:
                digest = disk.compute_sha256(file).hex()
                self._set_mode(file)
                if is_synced:
                    disk.fsync(file, "copy.database.fsync")
            self._check_unused()
            disk.rename_new(self._parent, self._created, self._name, "copy.database.rename")
            self._created = self._name
            if is_synced:
                disk.fsync_dir(self._parent, "copy.database.fsync_dir")
                disk.fsync_ancestors(self._parent.path, "copy.database.ancestor.fsync_dir")
        return CompanionEntry(sha256=digest, mode=self._mode)

    def _set_mode(self, file: disk.File) -> None:
        """Leave the copy private."""

    def _check_paths(self, others: tuple[str, ...]) -> None:
        path = self.destination
        if not os.path.isfile(self.source):
            raise self._error("database_missing", "the database does not exist", "Check its path.")
        if layout.find_enclosing_store(path) or any(layout.is_within(path, other) for other in others):
            finding = "the database would be inside a store, or in place of the catalog"
            advice = "Choose another path for it."
            raise journal_error("argument", "overlapping_paths", path=path, finding=finding, advice=advice)
        self._check_unused()

    def _check_unused(self) -> None:
        paths = (self.destination + suffix for suffix in ("", *_SIDE_FILES))
        if found := [path for path in paths if os.path.lexists(path)]:
            advice = f"Nothing is overwritten, so first move {' and '.join(found)}."
            raise journal_error("argument", "destination_exists", path=found[0], advice=advice)

    def _create(self) -> None:
        name = f".{self._name}.tay-copy-{secrets.token_hex(12)}"
        with disk.wrap_os_errors(self.destination):
            os.close(files.create(self._parent.fd, name))
            self._created = name
            if self._may_inherit_user():
                writer_process.inherit_user(self._parent.fd, name)

    def _may_inherit_user(self) -> bool:
        return True

    def _connect(self, path: str, query: str, *, timeout_s: float = 0.0) -> closing[Any]:
        uri = f"{Path(path).as_uri()}?{query}"
        return closing(self._sqlite.connect(uri, uri=True, timeout=timeout_s, isolation_level=None))

    def _copy(self, reader: Any) -> None:
        assert self._created
        [(page_bytes,)] = reader.execute("PRAGMA page_size")

        def show(_status: int, remaining: int, total: int) -> None:
            if self._progress is not None:
                self._progress((total - remaining) * page_bytes, total * page_bytes)

        with self._connect(self._parent.child(self._created), "mode=rw") as copy:
            # An incomplete copy is never used, and a complete one is synced after the lock has been released.
            copy.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            reader.backup(copy, pages=_PAGES_PER_STEP, progress=show)

    @contextmanager
    def _wrap_errors(self) -> Iterator[None]:
        try:
            yield
        except self._sqlite.Error as error:
            raise self._translate(error) from error

    def _translate(self, error: Exception) -> JournalError:
        advice = "Check the file."
        if _has_name(error, *_DISK_ERRORS):
            advice = f"Check the file, and the free space for {self.destination}."
        return self._error("database_copy_failed", f"SQLite could not copy the database: {error}", advice)

    def _error(self, code: str, finding: str, advice: str) -> JournalError:
        return journal_error("io", code, path=self.source, finding=finding, advice=advice)


class DatabaseBackup(DatabaseCopy):
    """A copy of the project's database, which may be in use."""

    is_wal = False
    #: How long other writers had to wait.
    locked_s = 0.0

    @contextmanager
    def fix_moment(self) -> Iterator[None]:
        self._mode = files.read_mode(self.source)
        with (
            self._wrap_errors(),
            self._connect(self.source, "mode=rw", timeout_s=LOCK_TIMEOUT_S) as reader,
            ExitStack() as lock,
        ):
            self._lock(lock.enter_context(self._connect(self.source, "mode=rw")))
            lock.callback(self._note_release, time.monotonic())
            reader.execute("BEGIN")
            reader.execute("SELECT count(*) FROM sqlite_master").fetchall()
            self.is_wal = reader.execute("PRAGMA journal_mode").fetchall() == [("wal",)]
            yield
            # Without WAL, the reader blocks commits anyway, and a writer that waited to commit would block other readers.
            if self.is_wal:
                lock.close()
            self._copy(reader)

    def describe(self) -> dict[str, Any]:
        """Return the fields that the command adds to its report."""
        report: dict[str, Any] = {"database": self.destination, "write_lock_s": round(self.locked_s, 3)}
        if not self.is_wal:
            report["hint"] = "Writers waited for the whole copy of the database. In WAL mode, they don't."
        aliases = [alias for alias, one in connections.settings.items() if one["ENGINE"] != databases.ENGINE]
        others = [alias for alias in aliases if sqlite_file(alias) != self.source]
        if others:
            report["databases_not_copied"] = others
        try:
            paths = {path for alias in aliases if alias not in others for path in _list_open_files(alias)}
        except Exception as error:  # Connecting runs the project's code, and the backup is already complete.
            return {**report, "attached_databases_not_listed": f"{type(error).__name__}: {error}"}
        if attached := sorted(paths - {self.source}):
            report["attached_databases_not_copied"] = attached
        return report

    def _lock(self, connection: Any) -> None:
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        while True:
            try:
                connection.execute("BEGIN IMMEDIATE")
                return
            except self._sqlite.OperationalError as error:
                if not _has_name(error, "SQLITE_BUSY"):
                    raise
            if time.monotonic() >= deadline:
                finding = (
                    f"another transaction has had the database's write lock for {LOCK_TIMEOUT_S:.0f} seconds"
                )
                raise self._error("database_locked", finding, "Try again when it has ended.")
            time.sleep(_POLL_S)

    def _note_release(self, locked_at: float) -> None:
        self.locked_s = time.monotonic() - locked_at

    def _may_inherit_user(self) -> bool:
        """Keep a backup that root makes from disclosing the data to the user of some other directory."""
        return os.stat(self.source).st_uid == os.fstat(self._parent.fd).st_uid


class DatabaseRestore(DatabaseCopy):
    """A copy of a backup, which is checked but never changed."""

    _has_digest = False
    _unchecked_tables: tuple[str, ...] = ()

    def restore(self, entry: CompanionEntry | None) -> None:
        if entry is not None:
            self._check_digest(entry.sha256)
            self._has_digest, self._mode = True, entry.mode
        with self._wrap_errors(), self._connect(self.source, "mode=ro&immutable=1") as reader:
            self._check_pages(reader)
            self._copy(reader)

    def describe(self) -> dict[str, Any]:
        """Return the fields that the command adds to its report."""
        report: dict[str, Any] = {"database": self.destination}
        if not self._has_digest:
            report["hint"] = (
                "The catalog lists no database. Check that both are from the same backup, and check the "
                "restored file's permissions."
            )
            if self._unchecked_tables:
                report["tables_not_checked"] = self._unchecked_tables
        return report

    def _check_digest(self, expected: str) -> None:
        with disk.wrap_os_errors(self.source), open(self.source, "rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        if digest != expected:
            finding = "the database is from another backup than the journal, or has changed since"
            advice = "Nothing was restored. Use the database that was copied with this catalog."
            raise self._error("database_mismatch", finding, advice)

    def _check_pages(self, reader: Any) -> None:
        """Check the whole file, or else each table that needs none of the project's functions and collations."""
        if not reader.execute("SELECT 1 FROM sqlite_master").fetchone():
            raise self._damaged()
        if not self._try_check(reader, None):
            tables = reader.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            self._unchecked_tables = tuple(name for (name,) in tables if not self._try_check(reader, name))

    def _try_check(self, reader: Any, table: str | None) -> bool:
        """Raise an error if SQLite finds damage in a table or the file. Return whether it could run the check."""
        try:
            results = reader.execute("SELECT * FROM pragma_quick_check(?)", [table]).fetchall()
        except self._sqlite.OperationalError as error:
            if _has_name(error, "SQLITE_ERROR"):  # Damage and failed reads have other codes.
                return False
            raise
        if results != [("ok",)]:
            raise self._damaged()
        return True

    def _set_mode(self, file: disk.File) -> None:
        if self._mode is not None:
            files.set_mode(file.fd, self._mode)

    def _translate(self, error: Exception) -> JournalError:
        return self._damaged() if _has_name(error, *_DAMAGE_ERRORS) else super()._translate(error)

    def _damaged(self) -> JournalError:
        finding = "the copy of the database is empty or damaged"
        return self._error("database_damaged", finding, "Restore another backup.")


def find_database(store: str) -> str:
    """Return the path of the SQLite file that has the outbox of the project's journal, whose store is ``store``."""
    options = _get_options()
    alias, own = options.transaction_alias, JournalDirectory(Path(options.directory)).store
    if Path(os.path.realpath(store)) != own:
        raise ConfigurationError(f"--with-database needs this project's store, {own}, not {store}.")
    connection = connections[alias]
    if connection.vendor != "sqlite":
        raise ConfigurationError(
            f"--with-database needs SQLite, but the database {alias!r} uses {connection.display_name}. Omit the "
            "option, and use the database's own tools: back it up after the journal, and restore both."
        )
    path = sqlite_file(alias)
    if path is None:
        raise ConfigurationError(f"--with-database needs a file, but the database {alias!r} is in memory.")
    return path


def _list_open_files(alias: str) -> list[str]:
    """Return the files of the project's connection, which include those that it attaches when it opens."""
    connection = connections[alias]
    with (
        closing(connection) if connection.connection is None else nullcontext(),
        connection.cursor() as cursor,
    ):
        return [os.path.realpath(path) for _, _, path in cursor.execute("PRAGMA database_list") if path]


def _has_name(error: Exception, *prefixes: str) -> bool:
    return getattr(error, "sqlite_errorname", "").startswith(prefixes)


def _get_options() -> conf.JournalOptions:
    options = conf.get().journal
    if options is None:
        raise ConfigurationError(
            "--with-database needs the journal backend. On PostgreSQL, jobs are in the database."
        )
    return options
