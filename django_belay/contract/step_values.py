"""Prepare recorded step values for display."""

from __future__ import annotations

from django_belay.contract.job import JSON
from django_belay.contract.masking import mask_secrets
from django_belay.contract.step_history import FAILED, RETRY, unwrap


def plain_value(name: str, data: JSON) -> JSON:
    """Return a decoded value without its header. Reduce a stored exception to its type and masked message."""
    match value := unwrap(data):
        case {"error": {"type": kind, "message": str(message)}} if name.startswith((FAILED, RETRY)):
            return {**value, "type": kind, "error": mask_secrets(message)}
    return value
