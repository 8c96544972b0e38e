"""Who serves the journal, for a demo that kills it."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

from django.conf import settings

from django_belay.db import journal_connection
from django_belay.storage.journal.rpc.directory import JournalDirectory


def journal() -> Path | None:
    """The journal's directory; ``None`` where jobs are in PostgreSQL."""
    storage = settings.BELAY.get("STORAGE")
    return None if storage is None else Path(storage["OPTIONS"]["directory"])


def owner_pid() -> int | None:
    """The process that serves the journal; ``None`` where there is none."""
    directory = journal()
    return None if directory is None else JournalDirectory(directory).find_owner()


def end_owner(*, but: int | None) -> None:
    """Ask who serves the journal to end, unless it is one that did so before."""
    pid = owner_pid()
    if pid is not None and pid != but:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    for (
        process
    ) in journal_connection.started_owners:  # one may have been started just now, and serve nobody yet
        process.terminate()
