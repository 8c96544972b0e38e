"""Recognize the error entries of attempts that were stopped from outside."""

from typing import Final

from django_belay.contract.job import JSON

PROCESS_DIED: Final = "django_belay.engine.isolation.ProcessDied"
TIMEOUT: Final = "django_belay.exceptions.Timeout"


def has_died(entry: JSON) -> bool:
    """Return whether the attempt's worker or process was lost."""
    return isinstance(entry, dict) and (
        entry.get("error") == "lease_expired" or entry.get("type") == PROCESS_DIED
    )


def is_crash(entry: JSON) -> bool:
    """Return whether the attempt died or timed out."""
    return has_died(entry) or entry.get("type") == TIMEOUT
