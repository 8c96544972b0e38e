"""Helpers that ``test_compaction_agrees.py`` shares with other test modules."""

from __future__ import annotations

from typing import Any

from django_belay.storage.journal.format.event_v1 import Finished, Inserted, Started

from .history import definition


def finished_job(job_id: bytes, order: int) -> list[Inserted | Started | Finished]:
    common: dict[str, Any] = {"job_id": job_id, "at": 10}
    return [
        Inserted(definition=definition(), eligible_at=10, availability_order=order, **common),
        Started(expected_revision=1, attempt=1, cycle_token=1, **common),
        Finished(
            expected_revision=2, diagnostic=None, disposition=0, execution_token=2, next_attempt=None,
            next_due_at=None, outcome=0, **common,
        ),
    ]  # fmt: skip
