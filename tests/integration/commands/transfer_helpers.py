"""Helpers that ``test_transfer.py`` shares with other test modules."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.db import connection
from django.test import override_settings


@pytest.fixture
def use_journal(tmp_path: Path, settings: Any) -> Callable[[], Any]:
    """Return a context manager that switches the storage backend to a journal without an owner."""
    options = {"directory": str(tmp_path / "belay"), "durability": "write", "validated_filesystem": True}

    @contextmanager
    def switched() -> Iterator[None]:
        storage = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
        with override_settings(BELAY={**settings.BELAY, "STORAGE": storage}):
            yield

    return switched


def transfer(*arguments: str) -> dict[str, Any]:
    out = StringIO()
    call_command("belay_journal", *arguments, "--format", "json", stdout=out)
    counts: dict[str, Any] = json.loads(out.getvalue())
    return counts


def empty_tables() -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "TRUNCATE belay_jobs, belay_steps, belay_events, belay_signals, belay_rate, belay_queues, belay_crons,"
            " belay_x_queues, belay_x_queue_pauses, belay_x_cron_slots, belay_x_crons, belay_x_usage"
        )
