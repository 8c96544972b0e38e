"""Database and worker setup for the benchmarks."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg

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


def start_worker(*arguments: str) -> subprocess.Popen[bytes]:
    """Start ``belay_worker`` in a subprocess."""
    return subprocess.Popen(
        [sys.executable, "-m", "django", "belay_worker", *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )


def time_drain(dsn: str, expected: int, *, concurrency: int = 100, processes: int = 1) -> float:
    """Run all enqueued jobs, and return the seconds from the first start to the last finish."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("VACUUM ANALYZE belay_jobs")
    limits = ["--queue", f"bench={concurrency}", "--concurrency", str(concurrency)]
    code = start_worker("--until-empty", *limits, "--processes", str(processes)).wait(timeout=900)
    with psycopg.connect(dsn) as connection:
        row = connection.execute(
            "SELECT count(*) FILTER (WHERE state = 'succeeded'),"
            " extract(epoch FROM max(finished_at) - min(started_at)) FROM belay_jobs"
        ).fetchone()
    assert row is not None
    assert (code, row[0]) == (0, expected), (code, row[0])
    return float(row[1])
