"""The files that worker processes write in the multiprocess mode of ``prometheus_client``.

The library names them after the process id and never removes them, so every isolated job would leave files
that every later scrape has to read. Instead, a process takes the first free name ``belay-N`` and continues
the counters stored under it. It holds the name with a file lock, which is released even if it is killed.
"""

import atexit
import os
from contextlib import suppress
from importlib.util import find_spec
from itertools import count
from pathlib import Path

from django_belay._compat.prometheus import rename_process
from django_belay._platform import files, processes


def reuse_metric_files() -> None:
    """Store this process's metrics under a reusable name, if multiprocess mode is on."""
    directory = _directory()
    if directory is None or find_spec("prometheus_client") is None:
        return
    from prometheus_client import values

    name = _ProcessName(directory)
    processes.register_at_fork(after_in_child=name.forget)
    atexit.register(name.remove_gauges)
    # A Celery task's process skips inherited exit handlers.
    processes.register_at_fork(after_in_child=lambda: atexit.register(name.remove_gauges))
    rename_process(values.ValueClass, name.get)  # A fork inherits metrics.
    values.ValueClass = values.MultiProcessValue(name.get)  # type: ignore[no-untyped-call]
    remove_dead_gauges()


def remove_dead_gauges() -> None:
    """Remove the ``live*`` gauges of worker processes that were killed."""
    if (directory := _directory()) is None:
        return
    for name in {file.stem.rpartition("_")[2] for file in directory.glob("gauge_live*_belay-*.db")}:
        with suppress(BlockingIOError, PermissionError):
            os.close(_acquire(directory, name))


class _ProcessName:
    """The name of this process's metric files. ``prometheus_client`` serializes its calls to ``get()``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._name = ""
        self._lock: int | None = None

    def get(self) -> str:
        if self._lock is None:
            for number in count():
                self._name = f"belay-{number}"
                try:
                    self._lock = _acquire(self._directory, self._name)
                    break
                except BlockingIOError, PermissionError:  # in use, or another user's files
                    if not (self._directory / f"{self._name}.lock").exists():
                        raise
        return self._name

    def forget(self) -> None:
        """Leave the name to the parent process after a fork."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def remove_gauges(self) -> None:
        if self._lock is not None:
            _remove_gauges(self._directory, self._name)


def _directory() -> Path | None:
    if not processes.CAN_FORK:  # Jobs have no processes of their own, so the library's names will do.
        return None
    path = os.environ.get("PROMETHEUS_MULTIPROC_DIR")
    return Path(path).absolute() if path and os.access(path, os.W_OK) else None


def _acquire(directory: Path, name: str) -> int:
    """Lock a name, remove the live gauges of its previous holder, and return the lock's file descriptor.

    Raises:
        BlockingIOError: A running process holds the name.
    """
    lock = os.open(directory / f"{name}.lock", os.O_RDWR | os.O_CREAT, 0o666)
    try:
        files.lock(lock, wait=False)
        _remove_gauges(directory, name)
    except BaseException:
        os.close(lock)
        raise
    return lock


def _remove_gauges(directory: Path, name: str) -> None:
    from prometheus_client.multiprocess import mark_process_dead

    mark_process_dead(name, str(directory))  # type: ignore[no-untyped-call]
