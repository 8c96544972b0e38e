"""Recognize the error entries of attempts that were stopped from outside, and so could record nothing more."""

from __future__ import annotations

from typing import Final

from django_belay.contract.job import JSON

PROCESS_DIED: Final = "django_belay.engine.isolation.ProcessDied"
TIMEOUT: Final = "django_belay.exceptions.Timeout"


def is_crash(entry: JSON) -> bool:
    if not isinstance(entry, dict):
        return False
    return entry.get("error") == "lease_expired" or entry.get("type") in (PROCESS_DIED, TIMEOUT)
