"""Derive the status of a worker process from its heartbeat row."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final, Literal, TypeAlias

from django_belay.storage.base import NodeRow

#: Spans several heartbeats. The row remains after its process exits, so only its age shows liveness.
GONE_AFTER: Final = timedelta(seconds=20)
#: Longer than a claim takes on a slow but working database.
STUCK_AFTER: Final = timedelta(seconds=30)

WorkerStatus: TypeAlias = Literal["working", "draining", "stuck", "gone"]


def get_worker_status(node: NodeRow, *, now: datetime) -> WorkerStatus:
    """Return a worker process's status. A "stuck" process has a heartbeat, but its claim loop has stopped."""
    if now - node.beat_at > GONE_AFTER:
        return "gone"
    if isinstance(node.facts, Mapping) and node.facts.get("state") == "draining":
        return "draining"
    # Both timestamps come from the worker's clock, so clock skew does not matter.
    return "stuck" if node.beat_at - (node.claimed_at or node.started_at) > STUCK_AFTER else "working"
