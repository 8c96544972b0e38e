"""The uses of CPython's private APIs, and the patches of its standard library."""

import asyncio
import atexit
import ctypes
import functools
import inspect
import logging
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pkgutil import resolve_name
from types import FrameType, FunctionType, ModuleType
from typing import Any, NoReturn

#: Like ``asyncio.get_running_loop()``, but returns ``None`` outside a loop, without the cost of an exception.
find_running_loop = asyncio._get_running_loop
#: Returns the frame that is a number of calls above the caller's, without creating objects for those in between.
get_frame = sys._getframe

_set_async_exc: Callable[..., int] = ctypes.pythonapi.PyThreadState_SetAsyncExc
_THREAD_CONTEXT = vars(ThreadPoolExecutor)["prepare_context"]
#: From a function that neither tests nor error trackers replace.
_LOGGING_FILE = logging.getLevelNamesMapping.__code__.co_filename

#: The class of the result of ``NamedTemporaryFile()``.
TemporaryFileWrapper = tempfile._TemporaryFileWrapper


def get_spooled_file(file: Any) -> Any:
    """Return the file inside a ``SpooledTemporaryFile`` without moving it to disk. Other files are unchanged."""
    return file._file if isinstance(file, tempfile.SpooledTemporaryFile) else file


def raise_in_thread(thread_id: int, exception: type[BaseException]) -> None:
    """Send an exception to a thread. It arrives when the thread next runs Python code."""
    _set_async_exc(ctypes.c_ulong(thread_id), ctypes.py_object(exception))


class _Discarded(BaseException):
    """A harmless exception that replaces an undelivered one."""


def discard_sent_exception(thread_id: int) -> None:
    """Discard an exception that was sent to the calling thread but may not have arrived.

    The exception is replaced rather than cleared, because CPython would otherwise keep checking for it. That
    slows every call in the process.
    """
    try:
        _set_async_exc(ctypes.c_ulong(thread_id), ctypes.py_object(_Discarded))
        while True:  # The exception arrives immediately.
            pass
    except _Discarded:
        pass


def patch_program_starters(*, popen_init: Any, process_start: Any, system: Any) -> None:
    """Replace the functions through which a job starts a program."""
    from multiprocessing.process import BaseProcess  # Web processes don't need it.

    system.__module__ = "os"  # Where pickle finds it.
    subprocess.Popen.__init__ = popen_init  # type: ignore[method-assign]
    BaseProcess.start = process_start  # type: ignore[method-assign]
    os.system = system


def patch_executor_submit(submit: Any) -> None:
    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign]


def patch_thread(*, init: Any, start: Any) -> None:
    threading.Thread.__init__ = init  # type: ignore[method-assign]
    threading.Thread.start = start  # type: ignore[method-assign]


class _Builtin:
    """A wrapper that, like a built-in function, does not become a method as an attribute of a class."""

    __qualname__: str

    def __init__(self, wrapper: Callable[..., Any]) -> None:
        functools.update_wrapper(self, wrapper)
        self._wrapper = wrapper

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._wrapper(*args, **kwargs)

    def __reduce__(self) -> str:
        return self.__qualname__


def wrap_everywhere(paths: Iterable[str], wrap: Callable[[str, Any], Any]) -> None:
    """Replace functions with wrappers, also in the modules that have imported them by name."""
    replacements: dict[str, tuple[object, object]] = {}
    for path in paths:
        module_name, _, name = path.rpartition(".")
        if function := getattr(resolve_name(module_name), name, None):
            wrapper = wrap(path, function)
            wrapper.__module__, wrapper.__qualname__ = module_name, name  # Where pickle finds it.
            if not isinstance(function, FunctionType):
                wrapper = _Builtin(wrapper)
            replacements[path] = function, wrapper
            if function in os.supports_fd:
                os.supports_fd.add(wrapper)
    names = [(path.rpartition(".")[2], *pair) for path, pair in replacements.items()]
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            attributes = object.__getattribute__(module, "__dict__")  # vars() would load a lazy module.
            for name, function, wrapper in names:
                if attributes.get(name) is function:
                    attributes[name] = wrapper


def is_importing() -> bool:
    """Return whether the calling job is importing a module."""
    return _is_called_from("<frozen importlib._bootstrap>")


def is_logging() -> bool:
    """Return whether the calling job is logging a record, so that the caller is a handler or part of one."""
    return _is_called_from(_LOGGING_FILE)


def _is_called_from(filename: str) -> bool:
    frame: FrameType | None = get_frame(2)
    while frame and frame.f_globals.get("__name__") != "django_belay.engine.execution.runner":
        if frame.f_code.co_filename == filename:
            return True
        frame = frame.f_back
    return False


def copy_environment() -> dict[Any, Any]:
    """Return the encoded variables of ``os.environ``, which is far faster than decoding them."""
    return dict(getattr(os.environ, "_data", os.environ))


def patch_stream(stream: Any, write: Callable[[Callable[[Any], int | None], Any], int]) -> None:
    """Pass a text stream's writes to its file through a function, and make closing it only flush it.

    The stream keeps its identity, because log handlers and default arguments already refer to it.
    """
    buffer = getattr(stream, "buffer", None)
    if buffer is not None and "close" not in vars(buffer):
        file = getattr(buffer, "raw", buffer)
        file.write = functools.partial(write, file.write)
        buffer.close = buffer.flush


class _Inherited(int):
    """The ``daemon`` flag of a thread that only has it because its creator does, as a worker's threads do."""


def mark_daemon_inherited(thread: threading.Thread) -> None:
    if thread.daemon:
        vars(thread)["_daemonic"] = _Inherited(True)


def is_declared_daemon(thread: threading.Thread) -> bool:
    return bool(thread.daemon) and not isinstance(thread.daemon, _Inherited)


def is_executor_thread(thread: threading.Thread) -> bool:
    """Return whether a thread that has not started yet belongs to a ``ThreadPoolExecutor``."""
    return getattr(getattr(thread, "_target", None), "__module__", None) == "concurrent.futures.thread"


def is_executor_process(process: object) -> bool:
    """Return whether a process that has not started yet belongs to a ``ProcessPoolExecutor``."""
    return getattr(getattr(process, "_target", None), "__module__", None) == "concurrent.futures.process"


def runs_in_this_interpreter(executor: ThreadPoolExecutor) -> bool:
    """Return false for an executor with its own worker context, such as ``InterpreterPoolExecutor``."""
    return inspect.getattr_static(executor, "prepare_context", None) is _THREAD_CONTEXT


def allow_another_thread(executor: ThreadPoolExecutor) -> None:
    executor._max_workers += 1


def run_exit_handlers() -> None:
    """Run the ``atexit`` handlers, for a process that cannot exit normally."""
    atexit._run_exitfuncs()


def exit_without_handlers(code: int) -> NoReturn:
    """Shut the interpreter down without running ``atexit`` handlers or the callers' ``finally`` blocks."""
    atexit._clear()
    ctypes.pythonapi.Py_Exit(code)
    raise AssertionError("Py_Exit() returned.")


#: The existing loggers by name, with placeholders for their missing ancestors. Any thread may add to it.
LOGGERS = logging.root.manager.loggerDict


def list_loggers() -> dict[str, object]:
    """Return a copy of ``LOGGERS``."""
    return dict(LOGGERS)


def read_closure(function: FunctionType) -> dict[str, Any]:
    """Return the variables that a function shares with the functions around it, by name."""
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            variables[name] = cell.cell_contents
        except ValueError:  # The variable has no value yet.
            continue
    return variables
