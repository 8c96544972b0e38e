"""Start subprocesses as new interpreters, because a fork would inherit threads, sockets and locks."""

import ctypes
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from django_belay._platform import channels, processes
from django_belay.engine.processes.ipc import Channel
from django_belay.engine.processes.parent_program import PROGRAM_VARIABLE, program
from django_belay.engine.processes.programs import MARKER_VARIABLE, new_marker
from django_belay.utils.interpreter import list_python_options

#: Set in a subprocess if the project replaces threads with greenlets.
GEVENT_VARIABLE = "BELAY_PARENT_USES_GEVENT"
#: The seconds without clients after which a journal owner exits, if this subprocess has to start one.
IDLE_EXIT_VARIABLE = "BELAY_OWNER_IDLE_EXIT"
#: The return code of a process whose parent exited first, so that nobody learned the real one.
EXIT_UNKNOWN = 256

_LAST_STANDARD_FILE = 2
_SWITCH_INTERVAL_S = 0.0005
_PR_GET_CHILD_SUBREAPER = 37


class Process(Protocol):
    """A process with an environment marker that identifies the programs it starts."""

    pid: int
    marker: str
    returncode: int | None

    def poll(self) -> int | None: ...

    def kill(self) -> None: ...


class MarkedProcess(processes.Popen):
    """A ``Process`` that is a new interpreter."""

    marker: str


def spawn(arguments: Sequence[str]) -> tuple[MarkedProcess, Channel]:
    """Start Python with ``arguments`` and a socket descriptor. Return the process and a channel to it."""
    open_standard_files()
    parent_socket, child_socket = channels.create_pair()
    marker = new_marker()
    with child_socket:
        process = MarkedProcess(
            [sys.executable, *list_python_options(), *arguments, str(child_socket.fileno())],
            pass_fds=[child_socket.fileno()],
            stdin=subprocess.DEVNULL,
            # Ctrl-C reaches the terminal's foreground process group. It must not kill the programs of jobs.
            process_group=0 if has_terminal() else None,
            env={**child_environment(), MARKER_VARIABLE: marker},
        )
    process.marker = marker
    return process, Channel(parent_socket)


def has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True


def child_environment() -> dict[str, str]:
    """Return the environment of a Python process that loads the same project as this one."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path)}
    environment[PROGRAM_VARIABLE] = json.dumps(vars(program))
    if uses_gevent():
        environment[GEVENT_VARIABLE] = "1"
    return environment


def uses_gevent() -> bool:
    """Return whether the threads of this process have been replaced with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def set_up_service_process() -> None:
    """Set up a process that serves other processes and runs no job code.

    A short thread switch interval keeps a busy thread from delaying responses by the default 5 ms.
    """
    open_standard_files()
    sys.setswitchinterval(_SWITCH_INTERVAL_S)


class OrphanReaper:
    """Collects the exit statuses of the orphans that Linux assigns to process 1 or to a subreaper.

    Orphans become children of the main thread. Processes that other threads have started, or that already
    exist, are left to the code that waits for them.
    """

    def __init__(self) -> None:
        is_subreaper = ctypes.c_int()
        if sys.platform == "linux":
            ctypes.CDLL(None).prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(is_subreaper))
        self._adopts = os.getpid() == 1 or bool(is_subreaper)
        self._existing = self._list_children()

    def reap(self, *, keep: Iterable[int] = ()) -> None:
        """Reap the orphans that have exited. ``keep`` has the pids that the main thread has started since."""
        children = self._list_children()
        self._existing &= children
        for pid in children.difference(self._existing, keep):
            with suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)

    def _list_children(self) -> set[int]:
        with suppress(OSError):
            if self._adopts:
                return set(map(int, Path(f"/proc/self/task/{os.getpid()}/children").read_bytes().split()))
        return set()


def ignore_signal(number: int) -> None:
    """Ignore a signal in this process only. Programs that it starts would inherit ``SIG_IGN``."""
    signal.signal(number, ignoring_handler)


def ignoring_handler(*_: object) -> None:
    """The handler that ``ignore_signal()`` sets."""


def reset_signals_in_forks() -> None:
    """Restore the default signal handlers in processes that jobs fork."""

    def reset() -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)

    processes.register_at_fork(after_in_child=reset)


def open_standard_files() -> None:
    """Open the null device on closed standard descriptors, so that no socket receives printed output."""
    while (number := os.open(os.devnull, os.O_RDWR)) <= _LAST_STANDARD_FILE:
        os.set_inheritable(number, True)
    os.close(number)


def describe_exit(code: int) -> str:
    """Describe a process's return code, such as "exited with code 1" or "was killed by SIGSEGV"."""
    if code == EXIT_UNKNOWN:
        return "exited with an unknown code"
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:  # Most real-time signals have no name.
        return f"was killed by signal {-code}"


def rss_bytes(pid: int) -> int | None:
    """Return the resident memory of a process, or ``None`` if it cannot be read."""
    # This runs after every Celery task, and psutil takes several times as long to read the same file.
    with suppress(OSError), open(f"/proc/{pid}/statm", "rb", buffering=0) as file:
        return int(file.read(256).split()[1]) * os.sysconf("SC_PAGE_SIZE")

    import psutil  # Worker processes import this module but do not need psutil.

    try:
        return int(psutil.Process(pid).memory_info().rss)
    except psutil.Error:
        return None
