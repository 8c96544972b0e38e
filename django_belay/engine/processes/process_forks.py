"""What a fork of the loaded project cleans up and flushes when it exits.

A fork never finalizes the objects that it inherited. If the settings keep a certificate in a ``NamedTemporaryFile``,
for example, other processes still need it. A fork does flush inherited files, log handlers and telemetry, because
their buffers hold its own output.

The processes of native jobs run inherited ``atexit`` handlers, while other forks skip them. ``atexit`` runs the newest
handler first, so a *boundary* handler, registered just before the fork, ends the process before the inherited ones.
Clearing the handlers in the fork would also discard those of ``os.register_at_fork()`` callbacks.
"""

import atexit
import gc
import io
import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NoReturn

from django_belay._compat import process_forks as internals
from django_belay._compat import telemetry
from django_belay._compat.cpython import exit_without_handlers, run_exit_handlers
from django_belay.engine.processes.log_queues import LOG_QUEUE_CLASSES, LogQueues

_BUFFERED_FILES: Final = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


@dataclass(slots=True)
class _State:
    """What this process has inherited, over any number of forks."""

    is_fork: bool = False
    runs_inherited_handlers: bool = False
    files: list[Any] = field(default_factory=list)
    provider_shutdowns: list[Callable[[], None]] = field(default_factory=list)
    log_queues: LogQueues = field(default_factory=LogQueues)
    #: Ends the process once its own exit handlers have run.
    finish: Callable[[], NoReturn] | None = None


_state = _State()


@contextmanager
def forking() -> Iterator[None]:
    """Prepare to fork in the block. Each fork must leave the block, and exit through this module."""
    parent_pid = os.getpid()
    if not _state.is_fork:
        gc.unfreeze()  # The project may have frozen its objects.
    objects = internals.find_objects(_must_be_tracked)
    finalizers = {finalizer: finalizer.peek() for finalizer in internals.list_finalizers()}
    files = _state.files + [obj for obj in objects if type(obj) in _BUFFERED_FILES]
    providers = [obj for obj in objects if any(map(telemetry.is_provider_class, type(obj).__mro__))]
    log_objects = [obj for obj in objects if issubclass(type(obj), LOG_QUEUE_CLASSES)]
    _flush(files)  # Otherwise every fork would write the buffered data again.
    gc.freeze()  # A collection is slow and makes a fork copy the objects.
    atexit.register(_at_boundary, parent_pid)
    yield
    if os.getpid() == parent_pid:
        return
    internals.keep_forever((objects, finalizers))
    for finalizer in finalizers:
        finalizer.atexit = False
    internals.reset_multiprocessing()
    _state.is_fork = True
    _state.files = files
    _state.provider_shutdowns += map(telemetry.make_provider_shutdown, providers)
    _state.log_queues.inherit(log_objects)


def keep_inherited_handlers() -> None:
    """Make a fork run the ``atexit`` handlers that it inherited, too.

    Projects rely on this to send what their jobs have buffered, and such a handler cannot be told from
    one that cleans up. Celery's own task processes don't run them, so the bridge's don't either.
    """
    if _state.is_fork:
        _state.runs_inherited_handlers = True
        atexit.unregister(logging.shutdown)  # clean_up() calls it once the log queues are empty.


def resume_logging() -> None:
    """In a fork that is about to run jobs, deliver the records of inherited log queues."""
    if _state.is_fork:
        _state.log_queues.resume()


def run_and_exit(main: Callable[[], int]) -> NoReturn:
    """Call ``main`` in a fork and exit with its result, without returning to the parent's callers."""
    code = 1
    try:
        code = main()
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        _call_each(internals.join_threads)
        clean_up(then=partial(exit_without_handlers, code))


def clean_up(*, then: Callable[[], NoReturn]) -> NoReturn:
    """Run this process's exit handlers and flush its output, whether or not it is a fork."""

    def finish() -> NoReturn:
        # Each of these libraries registers one handler, which also covers what the fork added.
        _call_each(
            internals.run_finalizers,
            _state.log_queues.close,
            *_state.provider_shutdowns,
            telemetry.flush_sentry,
            internals.shut_down_multiprocessing,
            logging.shutdown,
            lambda: _flush(internals.find_objects(lambda cls: cls in _BUFFERED_FILES) + _state.files),
        )
        then()

    # An exit handler may send what a log handler has buffered.
    _call_each(_state.log_queues.flush, _state.log_queues.detach)
    if not _state.runs_inherited_handlers:
        _state.finish = finish
    run_exit_handlers()
    if _state.is_fork:
        finish()
    then()


def exit_unused() -> NoReturn:
    """Exit a fork that has run only the project's fork callbacks, and so has nothing to flush."""

    def finish() -> NoReturn:
        _call_each(internals.run_finalizers)
        os._exit(0)

    _state.finish = finish
    run_exit_handlers()
    finish()


def _at_boundary(parent_pid: int) -> None:
    if not _state.is_fork:
        gc.unfreeze()  # The last collection must finalize what this process made.
    elif os.getpid() != parent_pid and _state.finish is not None:
        _state.finish()


def _must_be_tracked(cls: type) -> bool:
    return "__del__" in vars(cls) or cls in LOG_QUEUE_CLASSES or telemetry.is_provider_class(cls)


def _call_each(*functions: Callable[[], object]) -> None:
    for function in functions:
        try:
            function()
        except BaseException as error:  # As in atexit, the others still run.
            with suppress(Exception):
                sys.excepthook(type(error), error, error.__traceback__)


def _flush(files: list[Any]) -> None:
    for file in files:
        with suppress(OSError, ValueError):  # It may be closed.
            file.flush()
