"""The stored reports of runs that left their step history. They are signals, so they never affect a replay."""

from __future__ import annotations

from typing import Final

from django_belay.contract.job import JSON

#: The most divergences that are kept for one job.
MAX_DIVERGENCES: Final = 10


def read_divergences(payload: JSON) -> list[str]:
    """Return the descriptions in a job's ``DIVERGED`` signal, oldest first."""
    return [str(text) for text in payload] if isinstance(payload, list) else []
