"""Free the local variables of a finished run without waiting for the garbage collector."""

from __future__ import annotations

import gc
import traceback
from collections.abc import Iterable


def drop_tracebacks(errors: Iterable[BaseException | None], *, keep: Iterable[BaseException]) -> None:
    """Remove the tracebacks of exceptions, including chained and grouped ones, and clear their frames.

    A frame that holds its own exception, in a variable, a future or a task, forms a reference cycle. An
    exception that the job caught earlier can hold the same frames through a cycle of its own.
    """
    related = _find_related(errors)
    for key in related and related.keys() - _find_related(keep).keys():
        for frame, _line in traceback.walk_tb(related[key].__traceback__):
            # Only finished frames are tracked. Clearing a suspended one would close its coroutine.
            if gc.is_tracked(frame):
                frame.clear()
                frame.f_locals  # noqa: B018 - Before Python 3.13, this refreshes a copy of the variables.
        BaseException.with_traceback(related[key], None)


def _find_related(errors: Iterable[BaseException | None]) -> dict[int, BaseException]:
    pending, found = list(errors), {}
    while pending:
        if (error := pending.pop()) is not None and id(error) not in found:
            found[id(error)] = error
            pending += error.__cause__, error.__context__
            pending += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return found
