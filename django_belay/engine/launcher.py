"""Starts children as fresh interpreters: a fork would inherit threads, sockets and locks."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence

import psutil

from django_belay.engine.ipc import Channel
from django_belay.engine.programs import MARKER_VARIABLE, new_marker

#: Tells a child process that the project replaces threads with greenlets.
GEVENT_VARIABLE = "BELAY_PARENT_USES_GEVENT"

_LAST_STANDARD_FILE = 2
_SWITCH_S = 0.0005


class MarkedProcess(subprocess.Popen[bytes]):
    """A process whose programs can be found by its marker."""

    marker: str


def spawn(arguments: Sequence[str]) -> tuple[MarkedProcess, Channel]:
    """A Python process that runs ``arguments`` plus the number of its socket, and our end of it."""
    open_standard_files()
    ours, theirs = socket.socketpair()
    marker = new_marker()
    with theirs:
        process = MarkedProcess(
            # -P: what lies in the working directory must not shadow modules that this process finds.
            [sys.executable, "-P", *arguments, str(theirs.fileno())],
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            # Ctrl-C reaches the terminal's foreground process group. It must not kill the programs of jobs.
            process_group=0 if _has_terminal() else None,
            env={**child_environment(), MARKER_VARIABLE: marker},
        )
    process.marker = marker
    return process, Channel(ours)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True


def child_environment() -> dict[str, str]:
    """Return the environment of a Python process that loads the same project as this one."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path)}
    if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
        environment[GEVENT_VARIABLE] = "1"
    return environment


def begin_service() -> None:
    """Set up a process whose threads answer others and run no job's code.

    A thread that has an answer to give must not wait until another has computed for 5 ms.
    """
    open_standard_files()
    sys.setswitchinterval(_SWITCH_S)


def ignore_signal(number: int) -> None:
    """Ignore a signal in this process only. Programs that it starts would inherit ``SIG_IGN``."""
    signal.signal(number, lambda *_: None)


def reset_signals_in_forks() -> None:
    """Restore the default signal handlers in processes that jobs fork."""

    def reset() -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)

    os.register_at_fork(after_in_child=reset)


def open_standard_files() -> None:
    """Put the null device where standard files are closed: a socket there would get what is printed."""
    while (number := os.open(os.devnull, os.O_RDWR)) <= _LAST_STANDARD_FILE:
        os.set_inheritable(number, True)
    os.close(number)


def rss_bytes(pid: int) -> int | None:
    """Resident memory of a process, ``None`` where it cannot be told."""
    try:
        return int(psutil.Process(pid).memory_info().rss)
    except psutil.Error:
        return None
