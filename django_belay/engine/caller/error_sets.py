"""Recognize exceptions again without keeping them, and so the local variables in their tracebacks, in memory."""

import itertools
import threading
from collections.abc import Iterable
from typing import Any
from weakref import ref

_positions = itertools.count()
_lock = threading.RLock()


class _Attributes(dict[str, Any]):
    """The ``__dict__`` of a built-in exception. Unlike the exception and a plain ``dict``, it can have weak references."""

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())


def _create_reference(error: BaseException) -> ref[Any]:
    """Return a weak reference to an exception or to its attributes, which keep their names and values."""
    try:
        return ref(error)
    except TypeError:
        with _lock:
            if type(vars(error)) is not _Attributes:
                BaseException.__setattr__(error, "__dict__", _Attributes(vars(error)))
        return ref(vars(error))


class ErrorSet:
    """A set of weak references to exceptions, which it compares by identity."""

    __slots__ = ("_entries",)

    def __init__(self, errors: Iterable[BaseException] = ()) -> None:
        self._entries: dict[int, tuple[int, ref[Any]]] = {}
        for error in errors:
            self.add(error)

    def __contains__(self, error: BaseException) -> bool:
        entry = self._entries.get(id(error))  # The ID may be that of an exception that has been freed.
        target = entry[1]() if entry else None
        return target is not None and (target is error or target is vars(error))

    @property
    def is_freed(self) -> bool:
        return all(reference() is None for _, reference in list(self._entries.values()))

    def add(self, *errors: BaseException) -> None:
        for error in errors:
            if error not in self:
                self._entries[id(error)] = next(_positions), _create_reference(error)

    def select(self, errors: Iterable[BaseException | None]) -> list[BaseException]:
        """Return those of the exceptions that are in the set, in the order in which they were added."""
        found = {id(error): error for error in errors if error is not None and error in self}
        return [found[key] for key in sorted(found, key=lambda key: self._entries[key][0])]

    def clear(self) -> None:
        self._entries = {}
