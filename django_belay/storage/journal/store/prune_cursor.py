"""A scan for expired rows that does not reread all the rows that waiting jobs still need."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

_START: Final = -(2**63)


class PruneCursor:
    """Ends a scan after ``max_kept`` consecutive rows that are needed, and resumes there.

    The first pass is complete, so that an owner that is often restarted reaches every row.
    """

    def __init__(self, max_kept: int) -> None:
        self._max_kept = max_kept
        self._since_ms = _START
        self._is_first_pass = True

    def find_unneeded[T](
        self, read: Callable[[int], Iterable[tuple[int, T]]], is_needed: Callable[[T], bool]
    ) -> Iterator[T]:
        """Yield the next rows to prune. ``read`` yields the time and the row of each from a given time on."""
        kept, start = 0, self._since_ms
        for at, row in read(start):
            self._since_ms = at
            if kept >= self._max_kept and at > start and not self._is_first_pass:
                return
            if is_needed(row):
                kept += 1
            else:
                kept = 0
                yield row
        self._since_ms, self._is_first_pass = _START, False
