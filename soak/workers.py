"""Start, kill and restart the soak test's workers."""

from __future__ import annotations

import contextlib
import os
import random
import shlex
import signal
import subprocess
import time
from collections.abc import Mapping
from itertools import groupby
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


class WorkerPool:
    """A set of workers, each with its own process group, log file and clock skew.

    Args:
        command: The worker command, with shell quoting. Several commands separated by semicolons are
            assigned to the workers in turn.
        environment: Additional environment variables for every worker.
        skew_s: The maximum error of a worker's clock.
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
        self._groups: set[int] = set()
        self.starts = 0
        for number in range(count):
            self._processes.append(self._start(number))

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        self.starts += 1
        with (self._logs / f"worker-{number}.log").open("ab") as log:
            process = subprocess.Popen(
                self._commands[number % len(self._commands)],
                cwd=ROOT,
                env={**self._environment, "SOAK_SKEW_S": f"{self._skews[number]:.3f}"},
                stdout=log,
                stderr=subprocess.STDOUT,
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._groups.add(process.pid)
        return process

    def restart_exited(self) -> None:
        for number, process in enumerate(self._processes):
            if process.poll() is not None:
                self._processes[number] = self._start(number)
        # Forget empty process groups, because an unrelated process may reuse their IDs.
        self._groups = {group for group in self._groups if _group_exists(group)}

    def kill(self) -> str:
        """Send SIGKILL to a random worker or only to its supervisor, and return the event's label."""
        process = self._rng.choice(self._processes)
        supervisor_only = self._rng.random() < 0.4
        with contextlib.suppress(ProcessLookupError):
            (os.kill if supervisor_only else os.killpg)(process.pid, signal.SIGKILL)
        return "Supervisor killed" if supervisor_only else "Whole worker killed"

    def kill_all(self) -> None:
        """Send SIGKILL to every worker's process group."""
        for group in self._groups:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)
        for process in self._processes:
            process.wait()

    def terminate(self) -> str:
        """Send SIGTERM to a random worker, as a deployment would, and return the event's label."""
        process = self._rng.choice(self._processes)
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        return "Worker restarted with SIGTERM"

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
    except (ProcessLookupError, PermissionError):  # Another user's process may have reused the ID.
        return False
    return True
