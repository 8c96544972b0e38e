"""Derive the status of a worker process from its heartbeat row."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final, Literal, TypeAlias

from django_belay.storage.base import NodeRow

#: Spans several heartbeats. A killed worker cannot mark its rows as stopped, so their age counts too.
GONE_AFTER: Final = timedelta(seconds=20)
#: Longer than a claim takes on a slow but working database.
STUCK_AFTER: Final = timedelta(seconds=30)

WorkerStatus: TypeAlias = Literal["working", "draining", "stuck", "gone"]


def hash_kind(kind: str) -> int:
    """Return the number that stands for a kind in heartbeats, which may have to list thousands."""
    return zlib.crc32(kind.encode(errors="replace"))


def get_worker_status(node: NodeRow, *, now: datetime) -> WorkerStatus:
    """Return a worker process's status. A "stuck" process has a heartbeat, but its claim loop has stopped."""
    state = node.facts.get("state") if isinstance(node.facts, Mapping) else None
    if now - node.beat_at > GONE_AFTER or state == "stopped":
        return "gone"
    if state == "draining":
        return "draining"
    # Both timestamps come from the worker's clock, so clock skew does not matter.
    return "stuck" if node.beat_at - (node.claimed_at or node.started_at) > STUCK_AFTER else "working"
