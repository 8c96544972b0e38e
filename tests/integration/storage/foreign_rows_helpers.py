"""Helpers that ``test_foreign_rows.py`` shares with other test modules."""

from __future__ import annotations

from typing import Any

from django.db import connection
from django.utils import timezone


def insert(**columns: Any) -> int:
    """Insert a job of an Elixir kind, and return its ID."""
    values = {
        "kind": "MyApp.Mailer", "queue": "default", "state": "ready", "input": '{"to": "x"}',
        "inserted_at": timezone.now(), **columns,
    }  # fmt: skip
    names = ", ".join(values)
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO belay_jobs ({names}) VALUES ({', '.join(['%s'] * len(values))}) RETURNING id",
            list(values.values()),
        )
        return int(cursor.fetchone()[0])


def add_step(job_id: int, seq: int, name: str, value: bytes | None) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO belay_steps (job_id, seq, name, value, inserted_at) VALUES (%s, %s, %s, %s, %s)",
            [job_id, seq, name, value, timezone.now()],
        )
