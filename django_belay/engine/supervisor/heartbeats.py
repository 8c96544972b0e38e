"""Report that the worker processes are alive, in the storage backend and in a liveness file."""

import os
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

from django_belay.engine.services import Services
from django_belay.engine.supervisor.process_pool import PoolMember, ProcessPool
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.storage.base import NodeRow

HEARTBEAT_S = 5.0
STARTING_HEARTBEAT_S = 0.5


class Heartbeats:
    def __init__(self, services: Services, pool: ProcessPool, sweeper: Sweeper) -> None:
        self._services = services
        self._pool = pool
        self._sweeper = sweeper
        self._rows: dict[str, NodeRow] = {}
        self._touch_at = 0.0
        self.interval_s = HEARTBEAT_S

    def write(self) -> None:
        """Write each process's heartbeat, and a last one for those that have exited."""
        members = [member for member in list(self._pool.members) if member.process.returncode is None]
        rows = {member.incarnation: self.build_row(member) for member in members if member.ready_at}
        for row in list(self._rows.values()):
            if row.incarnation not in rows:
                self._services.storage.heartbeat(replace(row, facts={**row.facts, "state": "stopped"}))
        self._rows = rows
        # Health checks should see a process as soon as it is ready.
        self.interval_s = HEARTBEAT_S if rows and len(rows) == len(members) else STARTING_HEARTBEAT_S
        for row in rows.values():
            self._services.storage.heartbeat(row)

    def write_last(self) -> None:
        def write() -> None:
            with suppress(Exception):  # The previous heartbeats expire anyway.
                self.write()

        last = threading.Thread(target=write, name="belay-beat", daemon=True)
        last.start()
        last.join(1.0)  # An outage must not delay the exit.

    def build_row(self, member: PoolMember) -> NodeRow:
        stats: dict[str, Any] = {
            "pid": member.process.pid,
            "state": member.state,
            "queues": {name: queue.limit for name, queue in self._services.queues.served.items()},
            "kinds": member.kinds,
            "running": 0,  # Until the process sends its first status.
            "free": self._services.options.concurrency,
        }
        reported = ("running", "running_by_queue", "free", "stuck", "ran", "steps")
        stats |= {key: member.status[key] for key in reported if key in member.status}
        if fixed := {name: one.limit for name, one in self._services.queues.served.items() if one.is_fixed}:
            stats["fixed"] = fixed
        if lag := self._sweeper.pruner.growing_lag:
            stats["prune_lag_s"] = int(lag.total_seconds())
        if skew_s := round(self._sweeper.clock_skew_s):
            stats["clock_skew_s"] = skew_s
        now = self._services.clock.now()
        return NodeRow(
            incarnation=member.incarnation,
            node=self._services.options.node_name,
            started_at=member.ready_at or now,
            beat_at=now,
            claimed_at=member.claimed_at,
            facts=stats,
        )

    def touch(self, file: Path, *, every_s: float) -> None:
        """Set the liveness file's modification time to the last activity of the slowest claim loop."""
        if time.monotonic() < self._touch_at:
            return
        self._touch_at = time.monotonic() + every_s
        timestamp = oldest_claim_time(self._pool.members, now=self._services.clock.now()).timestamp()
        with suppress(OSError):  # The liveness probe will report the stale file.
            file.touch()
            os.utime(file, (timestamp, timestamp))


def oldest_claim_time(members: Iterable[PoolMember], *, now: datetime) -> datetime:
    """Return when the slowest claim loop was last active, or ``now`` if no process is ready.

    Draining processes are excluded, because they no longer claim and may take hours to finish their jobs.
    """
    times = (member.claimed_at for member in members if member.state == "ready")
    return min((timestamp for timestamp in times if timestamp is not None), default=now)
