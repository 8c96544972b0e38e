"""Keep jobs running when the worker's standard output or error can no longer be written.

Python's own writes are dropped if they fail. That doesn't help native code or the programs that jobs start, so a
descriptor whose reader has gone for good is also pointed at the null device.
"""

import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from django_belay._compat.cpython import patch_stream
from django_belay._platform import processes
from django_belay.engine.telemetry import worker_log

_NAMES: Final = {1: "output", 2: "error"}


def protect_streams() -> None:
    """Drop the output that cannot be written, and ignore a job's attempt to close a stream that all jobs share."""
    for stream in (sys.__stdout__, sys.__stderr__):
        patch_stream(stream, _write_or_drop)


def _write_or_drop(write: Callable[[Any], int | None], data: Any) -> int:
    try:
        count = write(data)
    except OSError:
        count = None
    return len(data) if count is None else count  # A full pipe that is non-blocking also gives None.


def discard_unread_output() -> None:
    """Point each standard descriptor that has lost its reader at the null device."""
    _discard(processes.find_unread(list(_NAMES), wait=False))


def watch_readers(*, warns: bool = False) -> None:
    """Call ``discard_unread_output()`` now, and as soon as a reader goes away.

    Args:
        warns: Whether to log each such loss. Only the supervisor does, so that it is logged once.
    """

    def watch() -> None:
        while watched and (unread := processes.find_unread(watched, wait=True)):
            _discard(unread)
            for number in unread:
                watched.remove(number)
                if warns:
                    worker_log.warning(
                        "Nothing reads the worker's standard %s any more; discarding it.", _NAMES[number]
                    )

    watched = list(filter(processes.can_lose_reader, _NAMES))
    if watched:
        if not warns:
            discard_unread_output()
        with suppress(RuntimeError):  # No thread is available.
            threading.Thread(target=watch, name="belay-output", daemon=True).start()


def _discard(numbers: list[int]) -> None:
    for number in numbers:
        with suppress(OSError), open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), number)
