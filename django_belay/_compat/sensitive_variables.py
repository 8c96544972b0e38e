"""Read the marks of Django's ``@sensitive_variables``, which has no public API for that."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from traceback import walk_stack
from typing import Any

from django.views.decorators import debug

_WRAPPER = "sensitive_variables_wrapper"


def is_sensitive(function: Callable[..., Any], name: str) -> bool:
    """Return whether a function that has just been called, or any of its callers, marks a variable."""
    return any(mark == "__ALL__" or name in mark for mark in _iter_marks(function))


def _iter_marks(function: Any) -> Iterator[Any]:
    # A frame that held itself would keep the variables of all its callers until the next garbage collection.
    frames = [frame for frame, _ in walk_stack(inspect.currentframe())][1:]
    functions = [frame.f_locals.get(_WRAPPER) for frame in frames if frame.f_code.co_name == _WRAPPER]
    while inspect.isroutine(function):
        functions.append(function)
        function = getattr(function, "__wrapped__", None)
    yield from (getattr(one, "sensitive_variables", ()) for one in functions)

    # A coroutine function is not wrapped. Django lists it by its position.
    by_position = vars(debug).get("coroutine_functions_to_sensitive_variables", {})
    codes = [frame.f_code for frame in frames] + [getattr(one, "__code__", None) for one in functions]
    for code in filter(None, codes):
        yield by_position.get(hash(f"{code.co_filename}:{code.co_firstlineno}"), ())
