"""Find and kill the owners of a test's journal."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

import psutil

from django_belay.storage.journal.rpc.directory import JournalDirectory


def find_owner(directory: Path) -> int | None:
    """Return the journal owner's process ID, or ``None`` if there is no owner."""
    return JournalDirectory(directory).find_owner()


def kill_owner(directory: Path, *, with_writer: bool = False) -> bool:
    """Send SIGKILL to the journal owner, and return whether there was an owner to kill."""
    pid = find_owner(directory)
    if pid is None or pid == os.getpid():
        return False
    with suppress(psutil.NoSuchProcess):
        descendants = psutil.Process(pid).children(recursive=True) if with_writer else []
        for process in (psutil.Process(pid), *descendants):
            with suppress(psutil.NoSuchProcess):
                process.kill()
    return True


def kill_all_owners(directory: Path) -> None:
    """Kill the owner and any that clients have started to take over, until the store's lock is free."""
    while True:
        for process in psutil.process_iter(["cmdline"]):
            if {"belay_journal", "serve", str(directory)} <= set(process.info["cmdline"] or ()):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        kill_owner(directory, with_writer=True)
        if not JournalDirectory(directory).is_locked():
            return
        time.sleep(0.05)
