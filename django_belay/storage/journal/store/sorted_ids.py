"""A set of job IDs that can be read in order from any position."""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain
from operator import itemgetter
from typing import Final

#: The most IDs in a chunk, and therefore the most that a change moves in memory.
_CHUNK: Final = 1024
_get_last: Final = itemgetter(-1)


class SortedIds:
    """A sorted list in chunks, none of which is empty. It must not change during an iteration."""

    __slots__ = ("_chunks",)

    def __init__(self) -> None:
        self._chunks: list[list[int]] = []

    def __bool__(self) -> bool:
        return bool(self._chunks)

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self._chunks)

    def add(self, job_id: int) -> None:
        chunks = self._chunks
        if not chunks:
            chunks.append([job_id])
            return
        number = len(chunks) - 1 if job_id > chunks[-1][-1] else bisect_left(chunks, job_id, key=_get_last)
        chunk = chunks[number]
        position = bisect_left(chunk, job_id)
        if position == len(chunk) or chunk[position] != job_id:
            chunk.insert(position, job_id)
            if len(chunk) > _CHUNK:
                chunks[number : number + 1] = chunk[: _CHUNK // 2], chunk[_CHUNK // 2 :]

    def discard(self, job_id: int) -> None:
        number = bisect_left(self._chunks, job_id, key=_get_last)
        if number < len(self._chunks):
            chunk = self._chunks[number]
            position = bisect_left(chunk, job_id)
            if chunk[position] == job_id:
                del chunk[position]
                if not chunk:
                    del self._chunks[number]

    def newest_first(self, below: int) -> Iterator[int]:
        """Yield the IDs that are less than ``below``, in descending order."""
        last = min(bisect_left(self._chunks, below, key=_get_last), len(self._chunks) - 1)
        for number in range(last, -1, -1):
            chunk = self._chunks[number]
            yield from reversed(chunk[: bisect_left(chunk, below)])
