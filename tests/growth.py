"""Detect quadratic running time from a ratio of CPU times, independently of the machine's speed."""

import time
from collections.abc import Callable

SMALL, LARGE = 1_000, 8_000


def grows_linearly(work: Callable[[int], object]) -> bool:
    """Return whether ``work(size)`` is roughly linear. Quadratic work takes 64 times as long, not 8."""
    small = min(_seconds(work, SMALL) for _ in range(5))
    return min(_seconds(work, LARGE) for _ in range(2)) < 3 * small * LARGE / SMALL


def _seconds(work: Callable[[int], object], size: int) -> float:
    begin = time.process_time()
    work(size)
    return time.process_time() - begin
