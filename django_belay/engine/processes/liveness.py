"""Derive the status of a worker process from its heartbeat row."""

import zlib
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Final, Literal, TypeAlias

from django_belay.contract.job import Lease
from django_belay.storage.base import NodeRow

#: Spans several heartbeats. A killed worker cannot mark its rows as stopped, so their age counts too.
GONE_AFTER: Final = timedelta(seconds=20)
#: Longer than a claim takes on a slow but working database.
STUCK_AFTER: Final = timedelta(seconds=30)
#: A heartbeat names the steps of this many jobs, which are those that have run longest.
MAX_REPORTED_STEPS: Final = 200

WorkerStatus: TypeAlias = Literal["working", "draining", "stuck", "gone"]


def hash_kind(kind: str) -> int:
    """Return the number that stands for a kind in heartbeats, which may have to list thousands."""
    return zlib.crc32(kind.encode(errors="replace"))


def list_running_steps(runs: Iterable[tuple[Lease, list[str]]]) -> dict[str, str]:
    """Return the ``steps`` of a heartbeat: the latest unfinished step of each run, by job ID and lease holder."""
    named = [(f"{lease.job_id} {lease.leased_by}", names[-1]) for lease, names in runs if names]
    return dict(named[:MAX_REPORTED_STEPS])


def find_running_step(nodes: Iterable[NodeRow], job_id: int, leased_by: str | None) -> str | None:
    """Return the step that a run was in at its worker's last heartbeat."""
    for node in nodes:
        match node.facts:
            case {"steps": dict(steps)} if name := steps.get(f"{job_id} {leased_by}"):
                return str(name)
    return None


def get_worker_status(node: NodeRow, *, now: datetime) -> WorkerStatus:
    """Return a worker process's status. A "stuck" process has a heartbeat, but its claim loop has stopped."""
    state = node.facts.get("state") if isinstance(node.facts, Mapping) else None
    if now - node.beat_at > GONE_AFTER or state == "stopped":
        return "gone"
    if state == "draining":
        return "draining"
    # Both timestamps come from the worker's clock, so clock skew does not matter.
    return "stuck" if node.beat_at - (node.claimed_at or node.started_at) > STUCK_AFTER else "working"
