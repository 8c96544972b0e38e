"""Read the end times of recorded sleeps and step backoffs."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

from django_belay.contract import envelope
from django_belay.records.step_history import unwrap

from .formatting import parse_timestamp
from .payload import decode


def get_until(row: dict[str, Any]) -> datetime | None:
    """Return the end of a sleep or of a step's backoff, from a row whose ``content`` is the stored value."""
    if row["content"] is None or envelope.is_etf(bytes(row["content"])):
        return None
    value = unwrap(decode(row["content"]))
    return parse_timestamp(value.get("until") if isinstance(value, dict) else value)


def is_due_at(row: dict[str, Any], due: datetime) -> bool:
    """Return whether a sleep or a backoff ends at ``due``, which the journal stores in milliseconds."""
    until = get_until(row)
    return until is not None and abs(until - due) < timedelta(milliseconds=1)
