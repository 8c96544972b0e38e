"""Helpers that ``test_queues.py`` shares with other test modules."""

from __future__ import annotations

from io import StringIO
from typing import Any

from django.core.management import call_command

from django_belay import queues
from django_belay.contract import queue_opts


def command(*args: Any) -> str:
    """Run ``belay_queue`` and return its output."""
    out = StringIO()
    call_command("belay_queue", *map(str, args), stdout=out)
    return out.getvalue()


def effective(name: str) -> dict[str, Any]:
    return queue_opts.to_json(queues.get(name).effective)
