"""Tell code that exits because it has finished from code that exits because it was asked to stop."""

import inspect
import signal
from itertools import pairwise
from traceback import walk_tb
from types import FrameType

from django_belay._compat.frames import find_related

#: The handlers that an isolated job's process has unless the project replaces them. Other jobs get no signals.
_own_handlers: dict[int, object] = {}


def note_own_handler(handler: object) -> None:
    """Record the worker's handler of ``SIGTERM`` and ``SIGINT`` in an isolated job's process."""
    _own_handlers.update(dict.fromkeys((signal.SIGTERM, signal.SIGINT), handler))


def is_successful_exit(error: BaseException | None) -> bool:
    """Return whether an exception ends finished work with status 0, so that another attempt would repeat it.

    Programs also exit with status 0 when they are stopped, and a job must survive that.
    """
    if not isinstance(error, SystemExit) or not isinstance(error.code, int | None) or error.code:
        return False
    return not (_project_handles_signals() or any(map(_is_interruption, find_related([error]).values())))


def _project_handles_signals() -> bool:
    """Return whether the project has a handler, which may have set a flag that made the job exit."""
    handlers = ((signal.getsignal(number), own) for number, own in _own_handlers.items())
    return any(callable(handler) and handler is not own for handler, own in handlers)


def _is_interruption(error: BaseException) -> bool:
    """Return whether an exception is an interrupt, such as ``Timeout``, or was raised by a signal handler."""
    if not isinstance(error, Exception | SystemExit | BaseExceptionGroup):
        return True
    frames = (frame for frame, _line in walk_tb(error.__traceback__))
    return any(_is_signal_handler(frame, caller) for caller, frame in pairwise(frames))


def _is_signal_handler(frame: FrameType, caller: FrameType) -> bool:
    """Python passes a signal handler the frame that it has interrupted."""
    names, rest, _, values = inspect.getargvalues(frame)
    extra = values.get(rest) if rest else None
    arguments = (*map(values.get, names), *(extra if isinstance(extra, tuple) else ()))
    return any(argument is caller for argument in arguments)
