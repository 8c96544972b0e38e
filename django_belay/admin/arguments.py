"""Display of a job's input as the arguments of a call."""

from __future__ import annotations

import json
from typing import Any

from django_belay.registry import registry

from .payload import MAX_LINE, build_payload, sanitize


def is_celery_task(kind: str) -> bool:
    """Return whether jobs of this kind run through the Celery bridge."""
    definition = registry.find(kind)
    return definition is not None and definition.is_celery_task


def get_arguments(kind: str, input: Any) -> dict[str, str] | None:
    """Return the ``args`` and ``kwargs`` of a Celery task as text, or ``None`` for any other job."""
    if not (
        isinstance(input, dict) and input.keys() & {"args", "kwargs", "message"} and is_celery_task(kind)
    ):
        return None
    # A message's arguments are stored as Celery's own repr, and a schedule's as JSON.
    values = {"args": input.get("args", []), "kwargs": input.get("kwargs", {})}
    return {name: value if isinstance(value, str) else repr(value) for name, value in values.items()}


def format_arguments(kind: str, input: Any) -> str:
    """Return a job's arguments in one short line, such as ``order_id=7, to="Jane"``. It is not escaped."""
    payload = build_payload(input)
    if not isinstance(input, dict) or not payload.line:  # Encrypted, erased or undecodable.
        return payload.line or payload.note
    if (call := get_arguments(kind, input)) is not None:
        parts = [text for text in call.values() if text not in ("()", "[]", "{}")]
    else:
        parts = [
            f"{name}={json.dumps(value, ensure_ascii=False, default=str)}" for name, value in input.items()
        ]
    line = sanitize(", ".join(parts))
    return line if len(line) <= MAX_LINE else line[: MAX_LINE - 1] + "…"
