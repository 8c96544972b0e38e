"""Helpers that ``test_replace.py`` shares with other test modules."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from django_belay.contract.job import NewJob


def now() -> datetime:
    return datetime.now(UTC)


def insert(store: Any, at: datetime | None = None) -> int:
    return int(store.insert_jobs([NewJob(kind="k", input={"text": "x" * 600})], now=at or now())[0].job_id)
