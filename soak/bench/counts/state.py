"""The memory that the benchmark shares with ``clock.c``."""

from __future__ import annotations

import ctypes
import mmap
import time
from pathlib import Path


class State(ctypes.Structure):
    """Times are in nanoseconds.

    Attributes:
        epoch: The wall-clock time at which the clock read zero.
        tick_ns: How far each tick advances the clock.
        first: The tick after which the processes start counting.
        last: The tick after which they stop.
        now: The time by which the processes have advanced the clock.
        skipped: The time by which the benchmark has.
        started: The number of processes that have started counting.
        dumped: The number that have written their counts.
        own_calls: The system calls that were counted, but that only the clock made.
    """

    _fields_ = tuple(
        (name, ctypes.c_int64)
        for name in "epoch tick_ns first last now skipped ticks started dumped own_calls".split()  # noqa: SIM905
    )


def create_state(path: Path, *, tick_ns: int, first: int, last: int) -> State:
    now = time.monotonic_ns()
    path.write_bytes(State(epoch=time.time_ns() - now, now=now, tick_ns=tick_ns, first=first, last=last))
    with path.open("r+b") as file:
        return State.from_buffer(mmap.mmap(file.fileno(), 0))
