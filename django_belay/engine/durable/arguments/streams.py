"""Record how a step used its files and iterators, and repeat that where a replay can."""

import csv
import gc
import inspect
import io
import itertools
import os
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Any
from weakref import ref

from django_belay._compat.cpython import TemporaryFileWrapper, get_spooled_file
from django_belay.engine.caller.file_types import file_types

_CLOSED = -1
# These have no position of their own.
_WRAPPERS = (tuple, CellType, type(csv.reader([])), type(csv.writer(io.StringIO())), csv.DictWriter)
# Reading one of these does not change what the others over the same source yield.
_INDEPENDENT = (type(itertools.tee("")[0]), type(next(itertools.groupby("a"))[1]))


class Stream:
    """A file or iterator, with its position and size at the time of a step call."""

    def __init__(self, source: Any) -> None:
        self.source, self.position, self._size = source, _tell(source), _get_size(source)

    @property
    def is_cycle(self) -> bool:
        return type(self.source) is itertools.cycle

    def find_use(self) -> dict[str, Any] | None:
        """Return what the step has done. A source whose position is unknown counts as read."""
        position, size = _tell(self.source), _get_size(self.source)
        is_unmoved = position is not None and position == self.position
        if (is_unmoved and size <= self._size) or (is_file(self.source) and position == _CLOSED):
            return None
        return {"to": position, "size": size if size > self._size else 0}

    def lacks_writes(self, use: dict[str, Any]) -> bool:
        return bool(use["size"] > self._size)

    def repeat(self, use: dict[str, Any]) -> bool:
        """Move a file to where the recorded step left it, and return whether that was possible."""
        with suppress(Exception):
            if is_file(self.source) and use["to"] is not None:
                self.source.seek(use["to"])
                return True
            if isinstance(self.source, io.TextIOWrapper) and self.position is not None:
                next(self.source)  # As in the step, this disables tell() until the file is rewound.
        return False


class SkippedStreams:
    """The files and iterators that the replayed steps of a run would have used."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[Callable[[], object], str, bool]] = {}

    def add(self, stream: Stream, step: str, *, is_written: bool) -> None:
        source = stream.source  # A strong reference would keep its file open.
        get_source = ref(source) if type(source).__weakrefoffset__ else lambda: source
        self._entries[id(source)] = get_source, step, is_written

    def find_step(self, stream: Stream) -> str | None:
        """Return the replayed step whose reads or writes a stream lacks, if any."""
        entry = self._entries.pop(id(stream.source), None)
        if entry:
            get_source, step, is_written = entry
            is_rewound = isinstance(stream.source, io.TextIOWrapper) and stream.position is not None
            if get_source() is stream.source and (is_written or not is_rewound):
                return step
        return None


def is_file(value: object) -> bool:
    return issubclass(type(value), tuple(file_types))


def describe_file(file: Any) -> list[object]:
    """Return a file's name, unless that is random, and, if it is in memory, its content."""
    name = None if isinstance(file, TemporaryFileWrapper) else getattr(file, "name", None)
    file = _unwrap(file)
    is_in_memory = isinstance(file, io.StringIO | io.BytesIO) and not file.closed
    return [name if isinstance(name, str) else None, file.getvalue() if is_in_memory else None]


def find_streams(value: object) -> list[Stream]:
    """Return a value that is a file or iterator, followed by those that it reads from or writes to."""
    found, seen, queue = [], set(), [value]
    for item in queue:
        if id(item) in seen:
            continue
        seen.add(id(item))
        cls = type(item)
        # A mock or a database cursor also has __next__(), but is a client.
        is_iterator = issubclass(cls, Iterator | AsyncIterator) and not (
            callable(item) or hasattr(cls, "execute")
        )
        if is_file(item):
            found += [] if _is_log(item) else [Stream(_unwrap(item))]
        elif is_iterator or cls in _WRAPPERS:
            found += [] if cls in _WRAPPERS else [Stream(item)]
            if cls not in (*_INDEPENDENT, itertools.cycle):
                inner = [*getattr(item, "__dict__", {}).values(), *gc.get_referents(item)]
                queue += map(_get_owner, inner)
    return found


def _get_owner(value: Any) -> object:
    """Return the object of a method, such as the ``write()`` that a CSV writer holds, or else the value."""
    method = inspect.unwrap(value) if type(value) is FunctionType else value
    return method.__self__ if type(method) in (BuiltinMethodType, MethodType) else value


def _unwrap(file: Any) -> Any:
    inner = getattr(file, "__dict__", {}).get("file")
    return _unwrap(inner) if is_file(inner) else file


def _is_log(file: Any) -> bool:
    """Return whether a file only takes output, which a later run adds to."""
    with suppress(Exception):
        if file in (sys.stdout, sys.stderr) or getattr(file, "mode", "") in ("a", "ab"):
            return True
        return not (file.closed or file.readable() or file.seekable())
    return False


def _tell(source: Any) -> int | None:
    """Return a number that changes when a source is read, if there is one."""
    with suppress(Exception):
        if is_file(source):
            return _CLOSED if source.closed else int(source.tell())
        if inspect.isgenerator(source):
            return 0 if inspect.getgeneratorstate(source) == inspect.GEN_CREATED else None
        return int(source.__length_hint__())
    return None


def _get_size(source: Any) -> int:
    """Return the size of a writable file, including its buffered writes, or else 0."""
    with suppress(Exception):
        source = get_spooled_file(source)
        source = source.buffer if isinstance(source, io.TextIOWrapper) else source
        if isinstance(source, io.StringIO | io.BytesIO):
            return len(source.getvalue())
        if is_file(source) and not source.closed and source.writable():
            return max(_tell(source) or 0, os.fstat(source.fileno()).st_size)
    return 0
