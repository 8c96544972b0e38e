"""Database and worker setup for the benchmarks."""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from django_belay.testing.postgres import SOURCES, find_postgres
from soak.database import fresh_database, kept_database

ROOT = Path(__file__).resolve().parents[2]


def add_postgres_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--postgres", choices=SOURCES, help="the PostgreSQL server to use")


@contextmanager
def bench_site(
    name: str,
    options: Mapping[str, Any],
    *,
    force: str | None = None,
    settings: str = "soak.bench.settings",
    keep: bool = False,
) -> Iterator[str]:
    """Set up Django with a migrated database and yield its connection string. Drop it unless ``keep`` is true."""
    with (
        find_postgres(force) as server,
        (kept_database if keep else fresh_database)(server, name) as database,
    ):
        os.environ["DJANGO_SETTINGS_MODULE"] = settings
        os.environ["BELAY_BENCH_DATABASE"] = json.dumps(database.django_settings())
        os.environ["BELAY_BENCH_OPTIONS"] = json.dumps(options)
        import django
        from django.core.management import call_command
        from django.db import connections

        django.setup()
        call_command("migrate", verbosity=0)
        print(f"{server}; Python {sys.version.split()[0]}; {os.cpu_count()} CPUs")
        try:
            yield database.dsn
        finally:
            connections.close_all()


@contextmanager
def journal_site(
    directory: Path,
    concurrency: int,
    settings: str = "soak.bench.settings",
    *,
    queues: Mapping[str, Any] | None = None,
) -> Iterator[None]:
    """Set up Django with a new journal, and stop the journal owner on exit."""
    options = {"directory": str(directory / "belay"), "validated_filesystem": True}
    storage = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(directory / "db.sqlite3")}
    os.environ["DJANGO_SETTINGS_MODULE"] = settings
    os.environ["BELAY_BENCH_DATABASE"] = json.dumps(database)
    os.environ["BELAY_BENCH_OPTIONS"] = json.dumps(
        {"QUEUES": queues or {"bench": concurrency}, "STORAGE": storage}
    )
    import django

    django.setup()
    try:
        yield
    finally:
        stop_owner(directory / "belay")


def stop_owner(directory: Path) -> None:
    from django_belay.storage.journal.rpc.directory import JournalDirectory

    if (pid := JournalDirectory(directory).find_owner()) is not None:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
        while JournalDirectory(directory).is_locked():  # The caller is about to delete its files.
            time.sleep(0.05)


def start_worker(*arguments: str) -> subprocess.Popen[bytes]:
    """Start ``belay_worker`` in a subprocess."""
    return subprocess.Popen(
        [sys.executable, "-m", "django", "belay_worker", *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
