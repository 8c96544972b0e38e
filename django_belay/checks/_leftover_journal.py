"""The system check for jobs that stayed in a default journal when the project moved to PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from django.conf import settings
from django.core import checks

_UNFINISHED_SQL = "SELECT 1 FROM belay_jobs WHERE state NOT IN ('succeeded', 'failed', 'cancelled') LIMIT 1"


def check_leftover_journals() -> Iterator[checks.CheckMessage]:
    """Look in the project's directory, because the settings no longer name the SQLite database."""
    for store in sorted(Path(getattr(settings, "BASE_DIR", "")).absolute().glob("*.belay/store")):
        if _may_have_unfinished_jobs(store):
            yield checks.Warning(
                f"Jobs are stored in PostgreSQL, so unfinished jobs left in {store.parent} will not run.",
                hint="To move them, run 'manage.py belay_journal export FILE' with the SQLite settings and "
                "'manage.py belay_journal import FILE' with these. Then delete the directory.",
                id="belay.W030",
            )


def _may_have_unfinished_jobs(store: Path) -> bool:
    """Query the index, because opening the store is slow. A missing or outdated index proves nothing."""
    import sqlite3  # A PostgreSQL project may run on a Python without it.

    index = store.with_name("index.sqlite3")
    try:
        indexed = max(file.stat().st_mtime for file in (index, *index.parent.glob("index.sqlite3-wal")))
        if any(segment.stat().st_mtime > indexed for segment in store.rglob("*.tay")):
            return True
        with closing(sqlite3.connect(f"{index.as_uri()}?mode=rw", uri=True)) as connection:
            return connection.execute(_UNFINISHED_SQL).fetchone() is not None
    except (OSError, sqlite3.Error):
        return True
