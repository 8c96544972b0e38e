"""The implementation of ``belay_journal serve``, a journal owner that runs no jobs."""

import gc
import os
import signal
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from django.db import connections

from django_belay import conf
from django_belay._platform import files, processes
from django_belay.db import journal_connection
from django_belay.engine.processes.launcher import OrphanReaper, set_up_service_process
from django_belay.exceptions import ConfigurationError, JournalError, JournalLocked
from django_belay.management.journal_access import is_release_requested
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import Owner

#: How long to wait for a killed or exiting owner to release the journal's lock.
LOCK_TIMEOUT_S = 2.0
#: The last threshold is so high that a full collection never runs.
_GC_THRESHOLDS = 10_000, 5, 2**31 - 1


def serve(
    directory: str | None, *, create: bool, idle_exit_s: float | None, log: Callable[[str], object]
) -> bool:
    """Serve the journal until SIGTERM, SIGINT, or ``idle_exit_s`` seconds without clients.

    ``directory`` overrides the configured directory. Return ``False`` if another process is the owner.

    Raises:
        ConfigurationError: The journal backend is not configured.
        JournalError: The store is invalid or can no longer be written, or it is missing and ``create`` is false.
    """
    set_up_service_process()
    options = conf.get().journal
    if options is None:
        raise ConfigurationError(
            f'There is no journal to serve, because BELAY["STORAGE"]["BACKEND"] is {conf.get().backend!r}. '
            f'Set it to {conf.JOURNAL!r} and add a "directory" option.'
        )
    journal = (
        JournalDirectory(Path(directory)) if directory else journal_connection.journal_directory(options)
    )
    if not (create or journal.store.exists()):
        raise JournalError(
            f"The store {journal.store} does not exist. Check that its file system is mounted, or omit "
            "--no-create to create an empty store.",
            refusal="enoent",
            kind="io",
        )
    stop = threading.Event()

    def request_stop(*_: object) -> None:
        # Set the event in another thread, because the interrupted main thread may hold the event's lock.
        threading.Thread(target=stop.set).start()

    processes.on_terminate(request_stop)
    signal.signal(signal.SIGINT, request_stop)
    early_owner = _take_early_owner(journal, idle_exit_s)
    try:
        owner = early_owner or journal_connection.open_owner(
            journal, options, wait_s=LOCK_TIMEOUT_S, idle_exit_s=idle_exit_s
        )
    except JournalLocked:
        log(
            f"Another process is already serving the journal {journal.directory}. To replace it, stop it first."
        )
        return False
    _disable_full_collections()
    processes.on_child_exit(OrphanReaper().reap)
    if not files.CAN_REPLACE_OPEN_FILES:
        connections.close_all()  # An open connection would keep users from deleting the SQLite database.
    with owner:
        if early_owner is None:
            owner.start()
        log(f"Process {os.getpid()} is serving the journal {journal.directory}")
        owner.join_until_idle(stop, lambda: is_release_requested(journal))
        log(f"Process {os.getpid()} is releasing the journal {journal.directory}")
    return True


def _take_early_owner(journal: JournalDirectory, idle_exit_s: float | None) -> Owner | None:
    """Return the owner that has served the journal since a call in ``AppConfig.ready()``, if there is one."""
    if not journal_connection.early_owners:
        return None
    owner = journal_connection.early_owners.pop()
    if owner.journal_dir.store != journal.store:
        owner.close()
        return None
    owner.options = replace(owner.options, idle_exit_s=idle_exit_s)
    return owner


def _disable_full_collections() -> None:
    """Limit garbage collection to the young generations.

    Each unfinished job is about six long-lived objects, so a full collection over a million jobs blocks all
    clients for more than a second. Neither jobs nor requests create cycles, so reference counting frees them.
    """
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
