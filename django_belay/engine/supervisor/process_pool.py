"""Start, monitor and replace the supervisor's worker processes."""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.contract.job import LeaseKey
from django_belay.engine.processes.ipc import Channel, ChannelClosed, Message
from django_belay.engine.processes.launcher import EXIT_UNKNOWN, Process, describe_exit
from django_belay.engine.telemetry import worker_log

#: The exit code of a worker process whose settings are invalid, so that a restart would not help.
EXIT_CONFIG = 78
#: A process that is still starting after this long is reported.
SLOW_START_S = 120.0
MAX_FAILED_STARTS = 5
BACKOFF_RESET_S = 60.0

Spawn = Callable[[], tuple[Process, Channel]]


@dataclass(slots=True, eq=False)
class PoolMember:
    """The supervisor's record of one worker process.

    Attributes:
        position: Its index in the pool, which it shares with the processes that it replaces.
        occupied: The queue and leases of each occupied slot, once it has stopped claiming.
        inherited: The slots per queue that it was last told to leave to earlier processes.
    """

    number: int
    process: Process
    channel: Channel
    position: int = 0
    started_at: float = field(default_factory=time.monotonic)
    state: Literal["starting", "ready", "draining"] = "starting"
    incarnation: str = ""
    kinds: list[int] | None = None
    ready_at: datetime | None = None
    ready_since: float = 0.0  # The same time on the monotonic clock.
    claimed_at: datetime | None = None
    status: dict[str, Any] = field(default_factory=dict)
    replaces: PoolMember | None = None
    occupied: list[tuple[str, set[LeaseKey]]] | None = None
    inherited: dict[str, int] | None = None
    is_replaced: bool = False
    is_slow: bool = False
    is_dismissed: bool = False  # Killed because the worker is stopping.

    def send(self, message: Message) -> None:
        """Send a message to the process. Ignore a closed channel, because ``reap()`` detects the exit."""
        with suppress(ChannelClosed):
            if message["t"] == "poke":
                self.channel.try_send(message)  # If it is dropped, the process finds the jobs by polling.
            else:
                self.channel.send(message)

    def __str__(self) -> str:
        return f"Worker process {self.number} (pid {self.process.pid})"


class CannotStart(Exception):
    """Worker processes exit during startup, and restarting them does not help."""


class ProcessPool:
    """Keeps a fixed number of worker processes running.

    A crashed process is restarted with backoff. A recycled process works until its replacement is ready.
    """

    def __init__(self, spawn: Spawn, size: int) -> None:
        self._spawn = spawn
        self._size = size
        self._backoff = ExponentialBackoff(0.5, 30.0)
        self._start_at = 0.0
        self._failed_starts = 0
        self._last_number = 0
        self._causes: dict[int, list[str]] = {}  # By position.
        self.members: list[PoolMember] = []

    def fill(self) -> list[PoolMember]:
        """Start and return the processes needed to reach the pool's size."""
        serving = {member.position for member in self.members if member.state != "draining"}
        if len(serving) >= self._size or time.monotonic() < self._start_at:
            return []
        started: list[PoolMember] = []
        try:
            for position in sorted(set(range(self._size)) - serving):
                started.append(self._start(position, None))
        except OSError as error:  # A shortage of processes or memory may be temporary.
            self._start_at = time.monotonic() + self._backoff.next_s()
            worker_log.error("Could not start a worker process; will retry: %s", error)
        return started

    def recycle(self, member: PoolMember, reason: str) -> PoolMember | None:
        """Start and return a replacement for a process, or return ``None`` if that is not possible now."""
        if member.is_replaced or member.state != "ready" or time.monotonic() < self._start_at:
            return None
        worker_log.info("%s is being replaced because %s.", member, reason)
        try:
            replacement = self._start(member.position, member)
        except OSError as error:
            worker_log.error("Could not start a replacement worker process: %s", error)
            return None
        member.is_replaced = True
        return replacement

    def add_cause(self, member: PoolMember, cause: str) -> None:
        """Note why a process is leaving, so that none of its replacements leaves for the same cause."""
        self._causes.setdefault(member.position, []).append(cause)

    def mark_ready(self, member: PoolMember) -> None:
        """Mark a process as ready, and drain the process that it replaces."""
        self._failed_starts = 0
        member.state = "ready"
        member.ready_since = time.monotonic()
        # It claims only after its "inherited" message.
        member.send({"t": "position", "n": member.position, "causes": self._causes.get(member.position, [])})
        old = member.replaces
        member.replaces = None
        if old is not None and old in self.members:
            old.state = "draining"
            old.send({"t": "drain"})

    def stop(self, member: PoolMember, grace_s: float) -> None:
        """Stop a process gracefully, or kill it if it is still starting and therefore has no jobs."""
        if member.state == "starting":
            member.process.kill()
            member.is_dismissed = True
        else:
            member.send({"t": "stop", "grace": grace_s})
        member.state = "draining"

    def reap(self) -> list[PoolMember]:
        """Remove and return the processes that have exited. Raise ``CannotStart`` if none can start."""
        self._report_slow_starters()
        exited = [member for member in self.members if member.process.poll() is not None]
        for member in exited:
            self.members.remove(member)
            member.channel.close()
            self._handle_exit(member)
        return exited

    def kill_all(self) -> None:
        for member in self.members:
            if member.process.poll() is None:
                member.process.kill()
                member.is_dismissed = True

    def _start(self, position: int, replaces: PoolMember | None) -> PoolMember:
        process, channel = self._spawn()
        self._last_number += 1
        member = PoolMember(self._last_number, process, channel, position, replaces=replaces)
        self.members.append(member)
        return member

    def _report_slow_starters(self) -> None:
        for member in self.members:
            is_slow = member.state == "starting" and time.monotonic() - member.started_at > SLOW_START_S
            if is_slow and not member.is_slow:
                member.is_slow = True
                worker_log.warning("%s is still loading the project after %.0f s.", member, SLOW_START_S)

    def _handle_exit(self, member: PoolMember) -> None:
        code = member.process.returncode or 0
        has_drained = member.state == "draining" and code in (0, EXIT_UNKNOWN)
        if member.is_dismissed or has_drained:
            worker_log.info("%s stopped.", member)
            return
        if member.state == "starting":
            self._handle_failed_start(member, code)
        else:
            worker_log.error("%s stopped unexpectedly: it %s.", member, describe_exit(code))
            if time.monotonic() - member.started_at > BACKOFF_RESET_S:
                self._backoff.reset()
        self._start_at = time.monotonic() + self._backoff.next_s()

    def _handle_failed_start(self, member: PoolMember, code: int) -> None:
        self._failed_starts += 1
        worker_log.error("%s %s during startup.", member, describe_exit(code))
        if member.replaces is not None:
            member.replaces.is_replaced = False  # Keep the old process and try to replace it again later.
        is_fatal = code == EXIT_CONFIG or self._failed_starts >= MAX_FAILED_STARTS
        if is_fatal and not any(other.state == "ready" for other in self.members):
            if code == EXIT_CONFIG:
                raise CannotStart("The settings are invalid. See the errors above.")
            raise CannotStart(f"Startup failed {self._failed_starts} times in a row. See the errors above.")
