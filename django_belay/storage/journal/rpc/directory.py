"""The layout of a journal directory.

====================== =====================================================================
``store/``             The Store-v2 root, which must not contain any other files
``run/owner.sock``     The journal owner's socket
``run/owner.port``     On Windows, the owner's port and secrets instead
``run/owner.json``     The progress of an owner that is still starting
``run/owner.log``      The output of owners that were started on demand
``run/ids``            An upper bound on the job IDs allocated so far
``run/*.lock``         Locks for creating the store, starting an owner and reporting progress
``index.sqlite3``      The inspection index, which can be rebuilt
``history.sqlite3``    The roll-ups for the admin's history page
``database.id``        Identifies the SQLite database that a default journal belongs to
``.gitignore``         Keeps these files out of Git
====================== =====================================================================
"""

import contextlib
import json
import os
import shutil
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from socket import socket as Socket  # noqa: N812 - a property is named socket
from typing import Any, Final

from django_belay._platform import files, permissions, sockets
from django_belay.exceptions import ConfigurationError, StorageError, Unavailable
from django_belay.storage.journal.files import disk, forked, layout
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.filesystem import Durability, check_store_path
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.format.metadata import decode_marker
from django_belay.storage.journal.store.ids import IDS_PER_S

#: The user ID of root.
ROOT: Final = 0
#: A log larger than this is rotated to ``owner.log.1`` when an owner is started.
LOG_BYTES: Final = 4 * 2**20
#: The errors of :meth:`JournalDirectory.connect` when no process is listening.
NOT_LISTENING: Final = (FileNotFoundError, ConnectionRefusedError, NotADirectoryError)
_TEMP_SUFFIX: Final = ".new"
_STATUS_FILE: Final = "owner.json"
_STATUS_LOCK: Final = "owner.lock"
_ID_LIMIT_FILE: Final = "ids"
_DATABASE_FILE: Final = "database.id"
_RESTORE_FILE: Final = "store.restored-at"
_OWN_FILES: Final = (
    "store", "store.*", "run", "importing", "index.sqlite3*", "history.sqlite3*", "database.id", ".gitignore",
    ".store*-finished.sqlite3",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class JournalDirectory:
    """The paths, socket and locks of a journal directory. Instantiating this class creates no files.

    Args:
        directory: Symbolic links are resolved, because a store's path must not contain any.
    """

    directory: Path

    def __post_init__(self) -> None:
        object.__setattr__(self, "directory", Path(os.path.realpath(self.directory)))

    @property
    def store(self) -> Path:
        """The Store-v2 root."""
        return self.directory / "store"

    @property
    def run(self) -> Path:
        """The directory for runtime files, such as the socket and locks."""
        return self.directory / "run"

    @property
    def socket(self) -> Path:
        return self.run / f"owner{sockets.SUFFIX}"

    @property
    def log(self) -> Path:
        """The output of owners that were started on demand."""
        return self.run / "owner.log"

    @property
    def index(self) -> Path:
        return self.directory / "index.sqlite3"

    @contextlib.contextmanager
    def importing(self) -> Iterator[None]:
        """Mark the journal as incomplete during an import, so that a partial import can't be opened."""
        disk.write_file(self._import_marker)
        self._sync_directory()
        yield
        self._import_marker.unlink()
        self._sync_directory()

    def check_import_finished(self) -> None:
        """Raise ``StorageError`` if an import into this journal didn't finish."""
        if self._import_marker.exists():
            raise StorageError(
                f"An import into the journal at {self.directory} did not finish, so its data is incomplete. "
                "Remove the directory and run the import again."
            )

    @property
    def _import_marker(self) -> Path:
        return self.directory / "importing"

    def _sync_directory(self) -> None:
        with contextlib.closing(disk.open_directory(str(self.directory))) as directory:
            files.fsync(directory.fd)

    def prepare(self) -> None:
        """Create the directory and its ``run/`` subdirectory with mode 0700 if they're missing.

        Also add a ``.gitignore`` if there is none, because the files contain job arguments.

        Raises:
            ConfigurationError: An existing path belongs to another user or isn't a directory.
        """
        try:
            disk.make_directories(self.directory)
            disk.make_directories(self.run)
        except OSError as error:
            raise ConfigurationError(
                f"Could not create the journal directory {self.directory}: {error.strerror}. Create it for "
                "the user that runs Django and the workers, or configure a different directory."
            ) from error
        for path in (self.run, self.store):
            self._check_ownership(path)
        self._make_private()
        with contextlib.suppress(OSError):  # The journal must open on a full disk.
            if not os.path.lexists(self.directory / ".gitignore"):
                self._write_lines(".gitignore", self._ignore_patterns())

    def _make_private(self) -> None:
        try:
            if permissions.ARE_INHERITED and self.is_dedicated():
                permissions.make_private(self.directory)
            permissions.make_private(self.run)
        except PermissionError as error:
            raise ConfigurationError(
                f"Could not keep other users out of the journal directory {self.directory}: {error.strerror}. "
                "Use a directory of your own, on a local file system that supports permissions."
            ) from error

    def is_dedicated(self) -> bool:
        """Return whether the directory is used for nothing but the journal."""
        is_own = (any(fnmatch(name, own) for own in _OWN_FILES) for name in os.listdir(self.directory))
        return self.directory.suffix == ".belay" or all(is_own)

    def _ignore_patterns(self) -> list[str]:
        return ["*"] if self.is_dedicated() else [f"/{own}" for own in _OWN_FILES]

    def read_database_identity(self) -> frozenset[str]:
        """Return the identity of the journal's database, which is empty if none is recorded."""
        try:
            return frozenset((self.directory / _DATABASE_FILE).read_text("ascii", "replace").splitlines())
        except FileNotFoundError, NotADirectoryError, PermissionError:  # Opening the store reports these.
            return frozenset()

    def save_database_identity(self, identity: frozenset[str]) -> None:
        """Record the identity of the journal's database. Raise ``OSError`` if it can't be written."""
        if identity != self.read_database_identity():
            if not self.run.exists():
                self.prepare()
            self._write_lines(_DATABASE_FILE, sorted(identity))

    def read_restore_time(self) -> int:
        """Return when the store was last restored without its database, in milliseconds, or else 0."""
        try:
            return int((self.directory / _RESTORE_FILE).read_bytes())
        except OSError, ValueError:
            return 0

    def save_restore_time(self, now_ms: int) -> None:
        disk.write_file(self.directory / _RESTORE_FILE, f"{now_ms}\n")

    def _write_lines(self, name: str, lines: list[str]) -> None:
        temp_path = self.run / f"{name}.{os.urandom(8).hex()}"
        try:
            disk.write_file(temp_path, "".join(f"{line}\n" for line in lines))
            files.replace(temp_path, self.directory / name)
        finally:
            temp_path.unlink(missing_ok=True)

    def create_store(
        self,
        *,
        now_ms: int,
        retention: Retention,
        durability: Durability = "sync",
        validated_filesystem: bool = False,
    ) -> bool:
        """Create the store if it doesn't exist, and return whether it was created.

        Creation is atomic, even if the process is killed or several processes try at once.

        Raises:
            JournalError: The file system is unsupported or full.
            ConfigurationError: The current user can't access the directory.
        """
        self._check_ownership(self.store)
        if self.store.exists():
            return False
        check_store_path(str(self.store), durability, validated=validated_filesystem)
        self.prepare()
        with contextlib.closing(_Lock(self.run / "make.lock")) as lock:
            files.lock(lock.fd)
            if self.store.exists():
                return False
            for leftover in self.directory.glob(f"store.*{_TEMP_SUFFIX}"):
                shutil.rmtree(leftover)
            temp_path = self.directory / f"store.{os.getpid()}{_TEMP_SUFFIX}"
            create_store(
                str(temp_path), now_ms=now_ms, retention=retention, durability=durability,
                validated_filesystem=validated_filesystem,
            )  # fmt: skip
            self._publish(temp_path)
        return True

    def check_store_exists(self) -> None:
        """Raise ``Unavailable`` if the store has disappeared.

        A process that has already used the store calls this before starting an owner, which would otherwise
        create an empty store.
        """
        if not self.store.exists():
            raise Unavailable(
                f"The journal at {self.directory} no longer exists. Check that its file system is mounted, "
                "or restart this process to create a new, empty journal."
            )

    def _publish(self, temp_path: Path) -> None:
        with contextlib.closing(disk.open_directory(str(self.directory))) as directory:
            try:
                files.rename_noreplace(directory.fd, temp_path.name, directory.fd, self.store.name)
                files.fsync(directory.fd)
            except OSError as error:
                raise disk.io_error(error, str(self.store)) from error

    def _check_ownership(self, path: Path) -> None:
        try:
            info = path.lstat()
        except FileNotFoundError, NotADirectoryError:
            return
        except PermissionError as error:
            raise ConfigurationError(
                f"User {permissions.describe_user()} does not have permission to access {path}. Run this process as the "
                "user that the journal belongs to, or configure a different directory."
            ) from error
        if not stat.S_ISDIR(info.st_mode):
            raise ConfigurationError(
                f"{path} is not a directory. Move it so that the journal can create a directory there."
            )
        if files.user_id() not in (info.st_uid, ROOT):  # What root creates belongs to the journal's user.
            raise ConfigurationError(
                f"{path} belongs to user {info.st_uid}, but this process runs as user {files.user_id()}. Run it "
                f"as user {info.st_uid} to avoid creating files that the directory's owner cannot read."
            )

    def listen(self) -> Socket:
        """Return a socket listening at :attr:`socket` with mode 0600, replacing any existing socket file.

        The caller must hold the store's lock, which guarantees that the previous owner has stopped.
        """
        self.prepare()
        for leftover in self.run.glob("owner.*.json"):
            leftover.unlink(missing_ok=True)
        return sockets.listen(self.socket, disk.inherit_user)

    def restore_socket(self) -> None:
        """Recreate :attr:`socket`. Raise ``OSError`` if clients can no longer reach this owner."""
        sockets.restore(self.socket)

    def is_reachable(self) -> bool:
        """Return whether :attr:`socket` is the socket that this process listens on."""
        return sockets.is_reachable(self.socket)

    def remove_socket(self) -> None:
        """Remove this process's socket files, leaving another owner's socket in place."""
        sockets.remove(self.socket)

    def connect(self, timeout_s: float) -> Socket:
        """Return a connection to the journal owner, to be completed by ``sockets.finish_connect()``.

        Raises:
            OSError: No process is listening (``FileNotFoundError``, ``ConnectionRefusedError``), or the owner
                isn't accepting more connections (``TimeoutError``, ``BlockingIOError``).
            Unavailable: The listening process belongs to another user, who must not receive job inputs.
        """
        connection = sockets.connect(self.socket, max(timeout_s, 0.001))
        try:
            self._check_listener(connection)
            connection.settimeout(None)
        except BaseException:
            connection.close()
            raise
        return connection

    def _check_listener(self, connection: Socket) -> None:
        uid = sockets.get_peer_uid(connection)
        if is_trusted(uid):
            return
        if files.is_root() and self.store.exists() and self.store.lstat().st_uid == uid:
            return  # Root may administer the journal of a service account.
        raise Unavailable(
            f"The process listening on {self.socket} belongs to user {uid}, but this process runs as user "
            f"{files.user_id()}. Either run this process as user {uid}, or revoke "
            f"other users' write access to {self.directory} and remove {self.run}."
        )

    def has_owner(self) -> bool:
        """Return whether a process is listening on the socket."""
        try:
            self.connect(1.0).close()
        except NOT_LISTENING:
            return False
        except OSError:
            return True  # The owner exists but is too busy to accept the connection.
        return True

    def find_owner(self) -> int | None:
        """Return the journal owner's process ID, or ``None`` if no owner accepts a connection."""
        with contextlib.suppress(OSError), self.connect(5.0) as connection:
            return sockets.get_peer_pid(connection)
        return None

    def is_locked(self) -> bool:
        """Return whether the store is locked, either by an owner or by a previous owner's writer process.

        This check briefly takes the lock if it's free, so a process that is opening the store must retry.
        """
        return _is_held(self.store / layout.LOCK)

    @contextlib.contextmanager
    def try_start_lock(self) -> Iterator[bool]:
        """Try to take the lock for starting an owner, and yield whether it was acquired."""
        self.prepare()
        with contextlib.closing(_Lock(self.run / "start.lock")) as lock:
            yield lock.try_acquire()

    def read_store_id(self) -> str:
        """Return the store's ID without opening it. Raise ``OSError`` or ``JournalError`` if it is unreadable."""
        return decode_marker((self.store / layout.MARKER).read_bytes()).hex()

    def take_ids(self, lowest: int, count: int) -> int:
        """Take ``count`` consecutive job IDs from the counter that all processes share, and return the first.

        ``lowest`` follows the clock, so the file isn't synced. A new counter starts randomly one to two seconds
        ahead, because IDs that were taken from a lost one can be ahead of the clock too.

        Raises:
            JournalError: The file can't be written.
        """
        path = self.run / _ID_LIMIT_FILE
        if not path.exists():
            self.prepare()
        with disk.wrap_os_errors(str(path)), contextlib.closing(_Lock(path)) as file:
            files.lock(file.fd)
            last = os.read(file.fd, 16)
            ahead = IDS_PER_S + int.from_bytes(os.urandom(4)) % IDS_PER_S
            first = max(lowest, int(last) + 1) if last.isdigit() else lowest + ahead
            # The width is fixed, so a kill leaves the old or the new value.
            files.pwrite(file.fd, b"%016d\n" % (first + count - 1), 0)
        return first

    def read_startup_status(self) -> dict[str, Any] | None:
        """Return the progress of an owner that is still starting, or ``None`` if there is no such owner."""
        if not _is_held(self.run / _STATUS_LOCK):
            return None  # The owner has exited or finished starting.
        try:
            status = json.loads((self.run / _STATUS_FILE).read_bytes())
            return {"pid": status["pid"], "doing": status["doing"], **status}
        except OSError, ValueError, KeyError, TypeError:
            return None

    def open_log(self) -> int:
        """Rotate the owner's log if it's too large, and return a file descriptor that appends to it."""
        self.prepare()
        with contextlib.suppress(FileNotFoundError, *files.IN_USE_ERRORS):
            if self.log.stat().st_size > LOG_BYTES:
                self.log.replace(self.log.with_name("owner.log.1"))
        fd = disk.open_or_create(self.log, os.O_WRONLY | os.O_APPEND)
        with contextlib.suppress(OSError):  # On Windows, a subprocess inherits the position but not O_APPEND.
            os.lseek(fd, 0, os.SEEK_END)
        return fd

    def read_log_tail(self) -> str:
        """Return the last lines of the owner's log, joined into one line for an error message."""
        try:
            with self.log.open("rb") as file:
                file.seek(max(self.log.stat().st_size - 2000, 0))
                text = file.read().decode(errors="replace")
        except OSError:
            return ""
        last_lines = [line.strip() for line in text.splitlines() if line.strip()][-3:]
        return " / ".join(dict.fromkeys(last_lines))  # Each failed start logs the same error.


class StartupStatus:
    """A status file that shows waiting clients the progress of a starting journal owner.

    The status is valid only while the owner holds a lock, so it can't outlive a crashed owner.
    """

    def __init__(self, journal_dir: JournalDirectory) -> None:
        self._run = journal_dir.run
        self._lock: _Lock | None = None

    def publish(self, activity: str, **details: Any) -> None:
        """Replace the published status. Raise ``OSError`` if the file can't be written."""
        status = {"pid": os.getpid(), "doing": activity, **details}
        temp_path = self._run / f"owner.{os.getpid()}.json"
        disk.write_file(temp_path, json.dumps(status))
        files.replace(temp_path, self._run / _STATUS_FILE)
        if self._lock is None:
            self._lock = _Lock(self._run / _STATUS_LOCK)
            files.lock(self._lock.fd)

    def clear(self) -> None:
        """Remove the status. Safe to call more than once."""
        if self._lock is not None:
            with contextlib.suppress(*files.IN_USE_ERRORS):  # A client may be reading it.
                (self._run / _STATUS_FILE).unlink(missing_ok=True)
            self._lock.close()
            self._lock = None


class _Lock:
    """A file lock that is held until it's closed or the process exits. Forked processes don't keep it."""

    def __init__(self, path: Path) -> None:
        self.fd = disk.open_or_create(path, os.O_RDWR)
        forked.register_fd(self.fd)

    def try_acquire(self) -> bool:
        """Try to acquire the lock without blocking, and return whether it was acquired."""
        try:
            files.lock(self.fd, wait=False)
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        forked.unregister_fd(self.fd)
        os.close(self.fd)


def is_trusted(uid: int | None) -> bool:
    """Return whether ``uid`` is the current user, root or unknown.

    On platforms that don't report the user, only file permissions restrict access.
    """
    return uid in (files.user_id(), ROOT, None)


def _is_held(path: Path) -> bool:
    """Return whether a process holds an exclusive lock on this file."""
    try:
        lock = os.open(path, os.O_RDONLY | files.OPEN_FLAGS)
    except OSError:
        return False
    try:
        files.lock(lock, shared=True, wait=False)
    except OSError:
        return True
    finally:
        os.close(lock)
    return False
