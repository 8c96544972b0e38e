"""Helpers that ``test_overview.py`` shares with other test modules."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from django_belay.storage.base import NodeRow
from tests.integration.manual_worker import storage


def send_heartbeat(**options: Any) -> None:
    """Record a worker process's heartbeat. The process is healthy unless ``options`` override its fields."""
    now = datetime.now(UTC)
    stats = {"queues": {"default": 10, "mail": 5, "ai": 5}, "running": 0, "free": 100}
    node = {"incarnation": "web-1:1", "node": "web-1", "started_at": now - timedelta(hours=1)}
    storage().heartbeat(NodeRow(**{**node, "beat_at": now, "claimed_at": now, "facts": stats, **options}))
