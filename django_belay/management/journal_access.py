"""Get exclusive access to a journal's store for ``belay_journal``, while other processes may be using it.

Both locks here are on directories. They are released if their holder is killed.
"""

import os
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from django_belay._platform import files
from django_belay.exceptions import JournalLocked, Unavailable
from django_belay.storage.journal.files import disk
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.recovery import Progress, ReadBudgets
from django_belay.storage.journal.files.replacement import replace_store
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import SHUTDOWN_TIMEOUT_S
from django_belay.storage.journal.store.ids import first_id_at

#: How long an idle owner has to stop listening. An owner that doesn't is assumed to be in use.
RELEASE_TIMEOUT_S: Final = 2.0
_POLL_S: Final = 0.02
#: Job IDs can be up to two seconds ahead of the clock.
_ID_MARGIN_MS: Final = 3_000


def release_idle_owner(store: str | Path) -> None:
    """Make an owner that is only waiting for its idle timeout exit, and wait until it unlocks ``store``."""
    journal = JournalDirectory(Path(store).parent)
    if journal.store != Path(os.path.realpath(store)) or not journal.is_locked():
        return
    # The caller reports a store that is inaccessible or still locked.
    with suppress(OSError, Unavailable), _open_lock(journal.run, "release.lock") as run:
        files.lock(run.fd, shared=True)
        started_at = time.monotonic()
        while journal.is_locked():
            timeout_s = RELEASE_TIMEOUT_S if journal.has_owner() else SHUTDOWN_TIMEOUT_S
            if time.monotonic() - started_at >= timeout_s:
                return
            time.sleep(_POLL_S)


def is_release_requested(journal: JournalDirectory) -> bool:
    """Return whether a command is waiting in :func:`release_idle_owner`."""
    try:
        with _open_lock(journal.run, "release.lock") as run:
            files.lock(run.fd, wait=False)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def recover_journal(
    journal: JournalDirectory, progress: Progress | None, budgets: ReadBudgets | None = None
) -> dict[str, Any]:
    """Replace the journal's store if its last write was interrupted, and report what was done.

    Concurrent calls take turns. An owner that is starting is waited for, because it may yet reject the store.

    Raises:
        JournalError: The store has other damage, or stays locked by a process that doesn't serve it.
        ConfigurationError: The store needs replacing, but belongs to another user.
    """
    try:
        journal.store.lstat()
    except FileNotFoundError:
        return {"replaced": False, "reason": "The store does not exist yet."}
    with _open_lock(journal.directory, "store.lock") as directory:
        files.lock(directory.fd)
        deadline = time.monotonic() + SHUTDOWN_TIMEOUT_S
        while True:
            try:
                ownership = acquire(str(journal.store))
            except JournalLocked:
                if journal.has_owner():
                    return {"replaced": False, "reason": "A journal owner is serving the store."}
                if journal.read_startup_status() is not None:
                    deadline = time.monotonic() + SHUTDOWN_TIMEOUT_S
                elif time.monotonic() >= deadline:
                    raise
                time.sleep(_POLL_S)
                continue
            with ownership, disk.wrap_os_errors(str(journal.store)):
                result = replace_store(
                    ownership, budgets, before_writing=partial(_skip_ids, journal), progress=progress
                )
            if result is None:
                return {"replaced": False, "reason": "The last write is intact."}
            return {"replaced": True, "original": result[0], "bytes_dropped": result[1]}


def _open_lock(directory: Path, name: str) -> closing[disk.File]:
    return closing(disk.File(fd=files.open_directory_lock(str(directory), name), path=str(directory)))


def _skip_ids(journal: JournalDirectory, written_at_ms: int) -> None:
    """Keep the IDs of dropped jobs from being reissued, even if the machine restarted with an earlier time."""
    journal.prepare()  # Also rejects a user whose copy the journal's owner could not read.
    journal.take_ids(first_id_at(written_at_ms + _ID_MARGIN_MS), 1)
