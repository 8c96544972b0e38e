"""Runs commands during development, and restarts them when the project's code changes.

The commands run in subprocesses, so this process survives code that cannot be imported.
"""

import os
import re
import signal
import subprocess
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from django_belay._platform import processes
from django_belay.engine.processes import debugging, output
from django_belay.engine.processes.launcher import IDLE_EXIT_VARIABLE, OrphanReaper, child_environment
from django_belay.engine.processes.parent_program import program
from django_belay.utils.interpreter import list_python_options

SCAN_S = 0.5
RESEND_S = 2.0
#: Runs a management command in the current project.
MANAGE = (sys.executable, *list_python_options(), "-m", "django_belay.management")
_STDLIB = sysconfig.get_path("stdlib")

Process = processes.Popen


@dataclass(slots=True)
class Service:
    """A command to keep running. A server gets the terminal's input, and reloads itself while it runs."""

    command: Sequence[str]
    is_server: bool = False
    process: Process | None = None
    is_outdated: bool = True


class Reloader:
    """Runs services until a signal arrives, one of them finishes, or one fails before the code has changed."""

    def __init__(self, *services: Service, log: Callable[[str], object]) -> None:
        self._services = services
        self._log = log
        self._watchdogs: dict[Process, Process] = {}  # For each running process.
        self._orphans = OrphanReaper()
        self._is_stopping = False

    def run(self) -> int:
        """Return the exit code once every process has stopped."""
        if threading.current_thread() is threading.main_thread():
            processes.on_terminate(self._forward)
            for number in (signal.SIGINT, *processes.PAUSE_SIGNALS):
                signal.signal(number, self._forward)
        output.watch_readers()
        program.reloads = True
        with debugging.share_terminal():
            try:
                code = self._watch()
            finally:
                program.reloads = False
                if not self._is_stopping:
                    self._forward(signal.SIGTERM)
                self._wait_for_exit()
        codes = [service.process.returncode for service in self._services if service.process]
        return 1 if code < 0 else code or max([0, *codes])

    def _wait_for_exit(self) -> None:
        """Keep signalling the server, whose own reloader can deadlock if Ctrl-C and SIGTERM arrive together."""
        signalled_at = time.monotonic()
        while self._watchdogs:
            self._reap(after_s=0.05)
            if time.monotonic() - signalled_at > RESEND_S:
                signalled_at = time.monotonic()
                for service in self._services:
                    if service.is_server and service.process:
                        service.process.terminate()

    def _watch(self) -> int:
        roots = find_sources()
        sources, has_reloaded = scan_sources(*roots), False
        while not self._is_stopping:
            for service in self._services:
                if service.process and (code := service.process.returncode) is not None:
                    if code == 0 or not has_reloaded:
                        return code
                    service.process = None
                    if not service.is_outdated:
                        name = "server" if service.is_server else "worker"
                        self._log(f"The {name} has stopped. It will restart when the code changes.")
                if service.is_outdated and not service.process:
                    self._restart(service)
            self._reap(after_s=SCAN_S)
            previous, sources = sources, scan_sources(*roots)
            if not self._is_stopping and (changed := previous.items() ^ sources.items()):
                self._log(f"{min(changed)[0]} changed. Restarting the worker.")
                has_reloaded = True
                # Django's reloader misses a fix that is saved while the broken server is starting.
                was_broken = not all(service.process for service in self._services)
                for service in self._services:
                    service.is_outdated = True
                    if was_broken or not service.is_server:
                        self._restart(service)
        return 0

    def _restart(self, service: Service) -> None:
        if service.process:
            service.process.terminate()  # A worker finishes its jobs while its replacement starts.
        service.is_outdated = False
        service.process = process = Process(
            service.command,
            stdin=None if service.is_server else subprocess.DEVNULL,
            env={**child_environment(), IDLE_EXIT_VARIABLE: "2"},
        )
        self._watchdogs[process] = processes.start_watchdog(process)
        if self._is_stopping:  # The signal arrived while the process was starting.
            process.terminate()

    def _reap(self, *, after_s: float) -> None:
        time.sleep(after_s)
        for process in [process for process in self._watchdogs if process.poll() is not None]:
            with self._watchdogs.pop(process) as watchdog:
                watchdog.kill()
        self._orphans.reap(keep=(process.pid for pair in self._watchdogs.items() for process in pair))

    def _forward(self, number: int, _frame: object = None) -> None:
        if number not in processes.PAUSE_SIGNALS:
            self._is_stopping = True
            for process in self._watchdogs:
                process.terminate()
        else:
            for service in self._services:
                if service.process and not service.is_server:
                    service.process.send_signal(number)


def find_sources() -> tuple[set[str], set[str]]:
    """Return the files of the imported modules, and the directories that hold the project's own code."""
    files, directories = set(), set(map(os.path.abspath, sys.path))
    for module in list(sys.modules.values()):
        attributes = getattr(module, "__dict__", {})  # A lazy module would import on other attributes.
        if isinstance(file := attributes.get("__file__"), str):
            files.add(file)
            directories.add(os.path.dirname(file))
        elif attributes.get("__spec__"):
            directories.update(attributes.get("__path__", ()))  # A namespace package.
    return files, {path for path in directories if not is_installed(path)}


def is_installed(path: str) -> bool:
    """Return whether a path belongs to Python or an installed package, and not to the project."""
    return path.startswith(_STDLIB) or bool(re.search("(site|dist)-packages", path))


def scan_sources(imported: set[str], directories: set[str]) -> dict[str, int]:
    """Return the modification time of each module, including new ones and those that only a job imports."""
    files, pending = set(imported), list(directories)
    for directory in pending:
        with suppress(OSError):
            entries = [e for e in os.scandir(directory) if e.name.removesuffix(".py").isidentifier()]
            modules = [entry.path for entry in entries if entry.name.endswith(".py")]
            files.update(modules)
            if modules or directory in directories:  # Stay out of uploads, virtual environments and so on.
                pending += {e.path for e in entries if e.is_dir(follow_symlinks=False)} - directories
    times = {}
    for file in files:
        with suppress(OSError):
            times[file] = os.stat(file).st_mtime_ns
    return times
