"""Start, kill and restart the soak test's workers."""

from __future__ import annotations

import contextlib
import math
import os
import random
import shlex
import signal
import subprocess
import time
from collections.abc import Mapping
from itertools import groupby
from pathlib import Path

from soak.driver.rows import Fault
from soak.plan import SHUTDOWN_GRACE_S

ROOT = Path(__file__).resolve().parent.parent
#: The time between the restarts of two workers in a deployment.
ROLLOUT_S = 4.0


class WorkerPool:
    """A set of workers, each with its own process group, log file and clock skew.

    Args:
        command: The worker command, with shell quoting. Several commands separated by semicolons are
            assigned to the workers in turn.
        environment: Additional environment variables for every worker.
        skew_s: The maximum error of a worker's clock.

    Attributes:
        faults: The kills, and the graceful stops that outlasted the grace period. Each start of a worker has its
            own ID.
    """

    def __init__(
        self,
        command: str,
        count: int,
        *,
        environment: Mapping[str, str],
        logs: Path,
        rng: random.Random,
        skew_s: float,
    ) -> None:
        self._commands = split_commands(command)
        self._environment = {**os.environ, "PYTHONPATH": str(ROOT), **environment}
        self._logs = logs
        self._rng = rng
        self._skews = [rng.uniform(-skew_s, skew_s) for _ in range(count)]
        self._processes: list[subprocess.Popen[bytes]] = []
        self._groups: dict[int, str] = {}  # The ID of the worker in each process group.
        self._stopping: dict[int, Fault] = {}
        self._outdated: list[tuple[float, subprocess.Popen[bytes]]] = []
        self.faults: list[Fault] = []
        self._polled_at = time.time()
        self.starts = 0
        for number in range(count):
            self._processes.append(self._start(number))

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        self.starts += 1
        with (self._logs / f"worker-{number}.log").open("ab") as log:
            process = subprocess.Popen(
                self._commands[number % len(self._commands)],
                cwd=ROOT,
                env={
                    **self._environment,
                    "SOAK_SKEW_S": f"{self._skews[number]:.3f}",
                    "SOAK_WORKER_ID": str(self.starts),
                },
                stdout=log,
                stderr=subprocess.STDOUT,
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._groups[process.pid] = str(self.starts)
        return process

    @property
    def running(self) -> frozenset[str]:
        """The IDs of the workers that still have a process."""
        return frozenset(self._groups.values())

    @property
    def is_alive(self) -> bool:
        return any(process.poll() is None for process in self._processes)

    def restart_exited(self) -> None:
        """Continue a deployment, and replace the workers that have exited."""
        polled_at, self._polled_at = self._polled_at, time.time()
        while self._outdated and self._outdated[0][0] <= time.time():
            self._terminate(self._outdated.pop(0)[1])
        for number, process in enumerate(self._processes):
            if process.poll() is not None:
                if process.returncode == os.EX_TEMPFAIL:
                    self.faults.append(
                        self._make_fault("Worker gave up on a connection", process.pid, polled_at)
                    )
                self._processes[number] = self._start(number)
        # Forget empty process groups, because an unrelated process may reuse their IDs.
        self._groups = {group: worker for group, worker in self._groups.items() if _group_exists(group)}
        for group, fault in list(self._stopping.items()):
            if fault.start <= time.time():
                # After a pause of the driver, a worker that is gone may have exited before or after this.
                self.faults.append(self._stopping.pop(group))
            elif group not in self._groups:
                del self._stopping[group]

    def note_stop(self, pid: int) -> None:
        """Note that a supervisor was told to stop or was killed. Neither may interrupt a job within the grace period."""
        if pid in self._groups:
            fault = self._make_fault("Grace period ended", pid, time.time() + SHUTDOWN_GRACE_S)
            self._stopping.setdefault(pid, fault)

    def _make_fault(self, label: str, group: int, start: float) -> Fault:
        return Fault(label, start, math.inf, frozenset({self._groups[group]}))

    def kill(self) -> str:
        """Send SIGKILL to a random worker or only to its supervisor, and return the event's label."""
        number = self._rng.randrange(len(self._processes))
        process = self._processes[number]
        # Another SDK's worker may have no supervisor.
        if self._rng.random() >= 0.4 or not is_own_worker(self._commands[number % len(self._commands)]):
            self.kill_group(process.pid)
            return "Whole worker killed"
        self.note_stop(process.pid)
        process.kill()
        return "Supervisor killed"

    def kill_all(self) -> None:
        """Send SIGKILL to every worker's process group."""
        for group in self._groups:
            self.kill_group(group)
        for process in self._processes:
            process.wait()

    def kill_group(self, group: int) -> bool:
        """Send SIGKILL to a process group if it is a worker's, and return whether it is."""
        if group in self._groups:
            self.faults.append(self._make_fault("Whole worker killed", group, time.time()))
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)
        return group in self._groups

    def terminate(self) -> str:
        """Send SIGTERM to a random worker, and return the event's label."""
        self._terminate(self._rng.choice(self._processes))
        return "Worker restarted with SIGTERM"

    def _terminate(self, process: subprocess.Popen[bytes]) -> None:
        # A second signal would act like a kill.
        if process.poll() is None and process.pid not in self._stopping:
            self.note_stop(process.pid)
            process.terminate()

    def deploy(self, rollout_s: float = ROLLOUT_S) -> str:
        """Restart the workers one after another with the second release of their jobs. Return the event's label."""
        self._environment["SOAK_RELEASE"] = "2"
        now = time.time()
        self._outdated = [
            (now + number * rollout_s, process) for number, process in enumerate(self._processes)
        ]
        return "New release deployed"

    def restart_next(self) -> None:
        """Continue a deployment with the next worker, without waiting for its time."""
        if self._outdated:
            self._terminate(self._outdated.pop(0)[1])

    def stop(self, timeout_s: float = 30.0) -> int:
        """Stop all workers gracefully, and return how many had to be killed after the timeout."""
        for process in self._processes:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
        deadline = time.monotonic() + timeout_s
        killed = 0
        for process in self._processes:
            try:
                process.wait(max(deadline - time.monotonic(), 0.1))
            except subprocess.TimeoutExpired:
                killed += 1
        self.kill_all()
        return killed


def is_own_worker(command: list[str]) -> bool:
    """Return whether a command runs django_belay's worker."""
    return "soak.worker" in command


def split_commands(text: str) -> list[list[str]]:
    """Split semicolon-separated commands into argument lists."""
    tokens = shlex.shlex(text, posix=True, punctuation_chars=";")
    tokens.whitespace_split, tokens.commenters = True, ""
    commands = [
        list(group)
        for is_separator, group in groupby(tokens, lambda token: not token.strip(";"))
        if not is_separator
    ]
    if not commands:
        raise ValueError("SOAK_WORKER must contain at least one command.")
    return commands


def _group_exists(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError, PermissionError:  # Another user's process may have reused the ID.
        return False
    return True
