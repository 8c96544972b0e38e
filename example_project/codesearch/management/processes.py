"""Starts and stops the demo's background processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

STOP_TIMEOUT_S = 25  # Longer than the default SHUTDOWN_GRACE.

Process = subprocess.Popen[bytes]


def start(*arguments: str, log: Path) -> Process:
    """Start a management command and append its output to ``log``."""
    command = [sys.executable, "-m", "django", *arguments]
    with log.open("ab") as output:
        # In its own session, the process doesn't receive Ctrl-C and can be killed along with its children.
        return subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)


@contextmanager
def stopped_on_exit() -> Iterator[list[Process]]:
    """Yield an empty list, and stop all processes that were added to it when the block exits."""
    processes: list[Process] = []
    try:
        yield processes
    finally:
        stop(processes)


def stop(processes: list[Process]) -> None:
    """Shut the processes down gracefully. Kill them after a timeout or a second Ctrl-C."""
    try:
        for process in processes:
            process.terminate()
        for process in processes:
            with suppress(subprocess.TimeoutExpired):
                process.wait(timeout=STOP_TIMEOUT_S)
    finally:
        for process in processes:
            kill(process)


def kill(process: Process) -> None:
    """Send SIGKILL to a process and the rest of its process group."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
