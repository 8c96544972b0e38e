"""Look up the extension that runs a job."""

from django_belay.extensions import Extension
from django_belay.registry import registry


def find_extension(kind: str) -> Extension | None:
    """Return the extension that runs the jobs of a kind, if any."""
    definition = registry.find(kind)
    return None if definition is None else definition.extension


def format_attempts(kind: str, attempt: int, max_attempts: int) -> str:
    """Return a job's attempt and limit, as in "1/20". An extension's limit would be misleading."""
    return str(attempt) if find_extension(kind) else f"{attempt}/{max_attempts}"
