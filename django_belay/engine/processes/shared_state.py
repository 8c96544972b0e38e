"""The state that all jobs in a process share, and that one of them can change for the others."""

import gc
import locale
import logging
import os
import random
import socket
import sys
import time
import warnings
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, ClassVar

from django_belay._compat import cpython


class State:
    """Something that belongs to the process, with the value that later jobs should find.

    Attributes:
        name: What to call it in a log message.
        setters: The functions that change it.
        can_undo: Whether ``undo()`` is safe. If not, code that is loaded in the process may rely on the new value.
        is_reported: Whether to name the job when the change is undone.
    """

    name: ClassVar[str]
    setters: ClassVar[tuple[str, ...]] = ()
    can_undo: ClassVar[bool] = False
    is_reported = True

    def __init__(self) -> None:
        self.accept()

    def read(self) -> Any:
        raise NotImplementedError

    def accept(self) -> None:
        """Make the current value the expected one."""
        self.expected = self.read()

    def has_changed(self) -> bool:
        return bool(self.read() != self.expected)

    def undo(self) -> bool:
        """Restore the expected value as far as that is safe, and return whether the process is as it was."""
        return False

    def around_setter(self, setter: str, arguments: Sequence[object]) -> AbstractContextManager[None]:
        return nullcontext()

    def describe(self) -> str:
        return self.name


class WorkingDirectory(State):
    """A directory is identified by its file, because a deployment may rename or delete it."""

    name = "the working directory"
    setters = ("os.chdir", "os.fchdir")
    can_undo = True
    _place: int | str = ""

    def read(self) -> object:
        with suppress(OSError):
            status = os.stat(os.curdir)
            return status.st_dev, status.st_ino
        return None

    def accept(self) -> None:
        super().accept()
        if isinstance(self._place, int):
            os.close(self._place)
        self._place = ""
        with suppress(OSError):
            self._place = os.getcwd()
        with suppress(OSError):  # Windows cannot open a directory.
            self._place = os.open(os.curdir, os.O_RDONLY)

    def undo(self) -> bool:
        with suppress(OSError):
            os.chdir(self._place)
        return not self.has_changed()


class Umask(State):
    name = "the umask"
    setters = ("os.umask",)
    can_undo = True

    def read(self) -> int | None:
        # os.umask() can only read it by changing it for every thread.
        with suppress(OSError, IndexError), open("/proc/self/status", "rb", buffering=0) as file:
            return int(file.read(256).split(b"\nUmask:")[1].split()[0], 8)
        return None

    def undo(self) -> bool:
        if self.expected is not None:
            os.umask(self.expected)
        return not self.has_changed()


class TimeZone(State):
    """Django sets this from ``TIME_ZONE``."""

    name = "the time zone"
    setters = ("time.tzset", "os.putenv", "os.unsetenv")
    can_undo = True

    def read(self) -> object:
        return os.environ.get("TZ"), time.tzname, time.timezone

    def undo(self) -> bool:
        if self.expected[0] is None:
            os.environ.pop("TZ", None)
        else:
            os.environ["TZ"] = self.expected[0]
        if sys.platform != "win32":
            time.tzset()
        self.accept()  # The system's own zone may have changed.
        return True


class GarbageCollection(State):
    name = "garbage collection"
    setters = ("gc.disable",)
    can_undo = True

    def read(self) -> bool:
        return gc.isenabled()

    def has_changed(self) -> bool:
        return bool(self.expected) and not gc.isenabled()

    def undo(self) -> bool:
        gc.enable()
        return True


class RandomSeed(State):
    """After a fixed seed, other jobs would draw the same numbers each time."""

    name = "the seed of the random module"
    setters = ("random.seed", "random.setstate")
    can_undo = True
    _is_seeded = False

    def read(self) -> bool:
        return self._is_seeded

    def accept(self) -> None:
        self._is_seeded = self.expected = False

    def around_setter(self, setter: str, arguments: Sequence[object]) -> AbstractContextManager[None]:
        # A job that restores the state has done its part, but may have saved the seed of another job.
        self._is_seeded = True
        self.is_reported = setter == "random.seed" and bool(arguments) and arguments[0] is not None
        return nullcontext()

    def undo(self) -> bool:
        random.seed()
        self.accept()
        return True


class Logging(State):
    """Whether records still reach the handlers that the process started with. A job may add its own."""

    name = "the logging configuration"
    setters = (
        "logging.config.dictConfig",
        "logging.config.fileConfig",
        "logging.basicConfig",
        "logging.disable",
    )
    can_undo = True

    def accept(self) -> None:
        self._enabled = _list_enabled_loggers()
        self._own = logging.getLogger("django_belay.worker")
        self._level = self._own.getEffectiveLevel()
        self._disabled_level = logging.root.manager.disable
        self._handlers = [
            (logger, handler)
            for logger in (self._own, logging.getLogger("django_belay"), logging.root)
            for handler in logger.handlers
            if not isinstance(handler, logging.NullHandler)
        ]

    def has_changed(self) -> bool:
        is_disabled = self._own.disabled or logging.root.manager.disable > self._disabled_level
        return is_disabled or self._hides_errors() or bool(self._list_lost())

    @contextmanager
    def around_setter(self, setter: str, arguments: Sequence[object]) -> Iterator[None]:
        """Undo ``disable_existing_loggers``, which is on by default, at once. Other jobs are using those loggers."""
        enabled = _list_enabled_loggers()
        try:
            yield
        finally:
            for logger in enabled:
                logger.disabled = False

    def undo(self) -> bool:
        for logger in self._enabled if self._own.disabled else ():
            logger.disabled = False
        logging.disable(self._disabled_level)
        if self._hides_errors():
            self._own.setLevel(self._level)
        lost = self._list_lost()
        for logger, handler in lost:
            logger.addHandler(handler)
        return not lost  # They have been closed, and only some handlers still work after that.

    def _hides_errors(self) -> bool:
        return self._own.getEffectiveLevel() > max(self._level, logging.ERROR)

    def _list_lost(self) -> list[tuple[logging.Logger, logging.Handler]]:
        """Return the handlers that are gone. ``django.setup()`` replaces each with an equal one."""
        return [
            (logger, handler)
            for logger, handler in self._handlers
            if _identify(handler) not in map(_identify, logger.handlers)
        ]


def _list_enabled_loggers() -> list[logging.Logger]:
    loggers = cpython.list_loggers().values()
    return [logger for logger in loggers if isinstance(logger, logging.Logger) and not logger.disabled]


def _identify(handler: logging.Handler) -> object:
    file = getattr(handler, "baseFilename", None) or id(getattr(handler, "stream", None))
    return type(handler), handler.name, file if isinstance(handler, logging.StreamHandler) else None


class Environment(State):
    name = "the environment"
    setters = ("os.putenv", "os.unsetenv")  # os.environ calls these.

    def read(self) -> dict[Any, Any]:
        variables = cpython.copy_environment()
        variables.pop(b"TZ" if os.supports_bytes_environ else "TZ", None)
        return variables

    def describe(self) -> str:
        names = {os.fsdecode(name) for name, _ in self.read().items() ^ self.expected.items()}
        return f"{self.name} ({', '.join(sorted(names)[:10])})"


class Locale(State):
    name = "the locale"
    setters = ("locale.setlocale",)

    def read(self) -> str:
        return locale.setlocale(locale.LC_ALL)


class SocketTimeout(State):
    name = "the default timeout of sockets"
    setters = ("socket.setdefaulttimeout",)

    def read(self) -> float | None:
        return socket.getdefaulttimeout()


class RecursionLimit(State):
    name = "the recursion limit"
    setters = ("sys.setrecursionlimit",)

    def read(self) -> int:
        return sys.getrecursionlimit()

    def has_changed(self) -> bool:
        return bool(self.read() < self.expected)


class Streams(State):
    name = "sys.stdout or sys.stderr"

    def read(self) -> object:
        return sys.stdout, sys.stderr


class FatalWarnings(State):
    """Libraries add other filters all the time."""

    name = "the warnings filter"

    def read(self) -> bool:
        return ("error", None, Warning, None, 0) in warnings.filters


STATES: tuple[type[State], ...] = (
    Logging,  # First, so that the warnings about the others are seen.
    WorkingDirectory,
    Umask,
    TimeZone,
    GarbageCollection,
    RandomSeed,
    Environment,
    Locale,
    SocketTimeout,
    RecursionLimit,
    Streams,
    FatalWarnings,
)
