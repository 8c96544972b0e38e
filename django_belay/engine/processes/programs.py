"""Find and stop the programs that jobs start.

Jobs share a process, so the operating system does not record which job started a program. A worker therefore
wraps the standard ways to start programs. Programs also inherit a marker in their environment, which
identifies them after their parent has exited. A program in a session of its own is never stopped.
"""

from __future__ import annotations

import ctypes
import os
import secrets
import signal
import subprocess
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import wraps
from glob import glob
from multiprocessing.process import BaseProcess
from typing import TYPE_CHECKING, Any, cast

from django_belay._compat import cpython
from django_belay._platform import processes
from django_belay.engine.interruptible import Resource
from django_belay.engine.run import Run, active_run

if TYPE_CHECKING:  # Imported on first use to save memory, because most jobs start no programs.
    import psutil

MARKER_VARIABLE = "BELAY_STARTED_BY"
#: The time between SIGTERM and SIGKILL.
TERMINATE_S = 0.5
_PRUNE_EVERY = 256
_MFD_CLOEXEC = 1
_ENV_POSITION = 10  # Among the arguments of Popen().


def new_marker() -> str:
    """Return a unique marker that starts with the marker of this process."""
    return f"{os.environ.get(MARKER_VARIABLE, '')}/{secrets.token_hex(6)}"


def adopt_marker(marker: str) -> None:
    """Give a forked process a marker.

    Other processes see only the environment that a program started with. On Linux, further forks therefore
    carry the marker as the name of an open file.
    """
    os.environ[MARKER_VARIABLE] = marker
    with suppress(AttributeError):  # Builds for older C libraries, such as conda's, lack os.memfd_create().
        ctypes.CDLL(None).memfd_create(marker.encode(), _MFD_CLOEXEC)


def kill_programs(marker: str) -> None:
    """Kill the programs that were started by the process with this marker."""
    _kill(_find(marker, _find_forks(marker)))


def _find_forks(marker: str) -> list[psutil.Process]:
    import psutil

    forks = []
    for pid in filter(_may_stop, psutil.pids()):
        for path in glob(f"/proc/{pid}/fd/*"):
            with suppress(psutil.Error, OSError):
                if os.readlink(path).startswith(f"/memfd:{marker}"):
                    forks.append(psutil.Process(pid))
    return forks


class Programs(Resource):
    """The programs that one attempt has started."""

    def __init__(self) -> None:
        self.marker = new_marker()
        self._started: list[psutil.Process] = []
        self._executor_processes: list[psutil.Process] = []
        self._to_stop: set[psutil.Process] = set()

    def add(self, pid: int | None, *, in_executor: bool = False) -> None:
        import psutil

        if len(self._started) % _PRUNE_EVERY == 0:
            self._started = list(filter(is_running, self._started))
        with suppress(psutil.Error):
            (self._executor_processes if in_executor else self._started).append(psutil.Process(pid))

    def prepare_to_stop(self) -> None:
        self._to_stop = _find(self.marker, [*self._started, *self._to_stop])

    def stop(self) -> None:
        found = self._to_stop
        _kill(found, signal.SIGTERM)
        deadline = time.monotonic() + TERMINATE_S
        # Poll rather than wait, because the job's own code collects the exit statuses.
        while any(map(is_running, found)) and time.monotonic() < deadline:
            time.sleep(0.01)
        _kill(found)

    def revoke(self) -> None:
        # Jobs may share a ProcessPoolExecutor, which this breaks. The worker process is about to be replaced.
        _kill(_find(self.marker, self._executor_processes))


def track_programs() -> None:
    """Attribute programs started with ``subprocess``, ``multiprocessing`` or ``os.system()`` to their job."""
    popen_init, process_start, os_system = subprocess.Popen.__init__, BaseProcess.start, os.system

    @wraps(popen_init)
    def init(self: Any, /, *args: Any, **kwargs: Any) -> None:
        programs = _current_programs()
        if programs and len(args) <= _ENV_POSITION and kwargs.get("env") is None:
            inherited = processes.read_environment()
            # Popen searches the PATH of env if there is one, and otherwise that of os.environ.
            if inherited.get("PATH") == os.environ.get("PATH"):
                kwargs["env"] = {**inherited, MARKER_VARIABLE: programs.marker}
        popen_init(self, *args, **kwargs)
        if programs:
            programs.add(self.pid)
        run = active_run()
        if run:
            for step in run.list_timed_steps():
                _get_programs(step).add(self.pid)

    @wraps(process_start)
    def start(self: BaseProcess) -> None:
        in_executor = cpython.is_executor_process(self)
        process_start(self)
        programs = _current_programs()
        if programs:
            programs.add(self.pid, in_executor=in_executor)

    @wraps(os_system)
    def system(command: Any) -> int:
        if active_run() is None:
            return os_system(command)
        try:
            shell = subprocess.Popen(os.fspath(command), shell=True, close_fds=False, restore_signals=False)  # noqa: S602
        except OSError:  # os.system() reports this in its result.
            return os_system(command)
        with shell:
            return processes.wait_for_status(shell)

    cpython.patch_program_starters(popen_init=init, process_start=start, system=system)


def _current_programs() -> Programs | None:
    run = active_run()
    if run is None:
        return None
    if run.is_abandoned:
        run.check()
    return _get_programs(run)


def _get_programs(run: Run) -> Programs:
    return cast(Programs, run.resources.setdefault(Programs, Programs()))


def _find(marker: str, known: Iterable[psutil.Process] = ()) -> set[psutil.Process]:
    """Return the marked and the known processes of this session, with their descendants."""
    import psutil

    found = set(filter(is_running, known))
    for pid in filter(_may_stop, psutil.pids()):
        with suppress(psutil.Error, OSError):
            process = psutil.Process(pid)
            if process.environ().get(MARKER_VARIABLE, "").startswith(marker):
                found.add(process)
    for process in list(found):
        with suppress(psutil.Error):
            found.update(process.children(recursive=True))
    return {process for process in found if _may_stop(process.pid)}


def _may_stop(pid: int) -> bool:
    return pid != os.getpid() and processes.is_in_session(pid)


def is_running(process: psutil.Process) -> bool:
    import psutil

    try:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False


def _kill(found: Iterable[psutil.Process], number: int | None = None) -> None:
    import psutil

    for process in found:
        with suppress(psutil.Error):
            if number:
                process.send_signal(number)
            else:
                process.kill()
