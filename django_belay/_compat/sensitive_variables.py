"""Read the marks of Django's ``@sensitive_variables``, which has no public API for that."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from traceback import walk_stack
from types import FrameType
from typing import Any

from django.views.decorators import debug

_WRAPPER = "sensitive_variables_wrapper"
_ALL = "__ALL__"


def is_sensitive(function: Callable[..., Any], name: str) -> bool:
    """Return whether a function that has just been called, or any of its callers, marks a variable."""
    return _is_named(name, _iter_marks(function, _list_frames()))


def is_marked(function: Callable[..., Any], name: str) -> bool:
    """Return whether a function itself marks a variable. It need not have been called."""
    return _is_named(name, _iter_marks(function, ()))


def has_marks(function: Callable[..., Any]) -> bool:
    """Return whether a function itself marks any variable."""
    return any(_iter_marks(function, ()))


def _is_named(name: str, marks: Iterable[Any]) -> bool:
    return any(mark == _ALL or name in mark for mark in marks)


def _list_frames() -> list[FrameType]:
    # A frame that held itself would keep the variables of all its callers until the next garbage collection.
    return [frame for frame, _ in walk_stack(inspect.currentframe())][1:]


def _iter_marks(function: Any, frames: Sequence[FrameType]) -> Iterator[Any]:
    functions: list[Any] = [
        frame.f_locals.get(_WRAPPER) for frame in frames if frame.f_code.co_name == _WRAPPER
    ]
    while inspect.isroutine(function):
        functions.append(function)
        function = getattr(function, "__wrapped__", None)
    for one in functions:
        # Django sets the wrapper's attribute only when it is called. Until then, its closure has the names.
        if getattr(getattr(one, "__code__", None), "co_name", "") == _WRAPPER:
            yield one.__closure__[one.__code__.co_freevars.index("variables")].cell_contents or _ALL

    # A coroutine function is not wrapped. Django lists it by its position.
    by_position = vars(debug).get("coroutine_functions_to_sensitive_variables", {})
    codes = [frame.f_code for frame in frames] + [getattr(one, "__code__", None) for one in functions]
    for code in filter(None, codes):
        yield by_position.get(hash(f"{code.co_filename}:{code.co_firstlineno}"), ())
