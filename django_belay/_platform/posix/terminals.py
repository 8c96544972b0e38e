"""Sharing a command's terminal with its subprocesses."""

import ctypes
import fcntl
import os
import termios
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache

_LINE_BUFFERED = 1
_BUFFER_BYTES = 4096


def find() -> tuple[str, int] | None:
    """Return the path of the terminal on standard input. If it controls this process, add the process group, or else 0."""
    with suppress(OSError):
        os.tcgetpgrp(0)
        return "/dev/tty", os.getpgrp()  # Its own path may belong to another user.
    with suppress(OSError):
        return os.ttyname(0), 0
    return None


@contextmanager
def borrow(path: str, group: int) -> Iterator[bool]:
    """Make the terminal standard input, once no other process has it. Yield false if its command is in the background."""
    with ExitStack() as stack:
        terminal = stack.enter_context(_open(path))
        if not _is_in_foreground(terminal, group):
            yield False
            return
        with suppress(OSError):  # Not every system can lock a terminal.
            fcntl.flock(terminal, fcntl.LOCK_EX)
            stack.callback(fcntl.flock, terminal, fcntl.LOCK_UN)
        if group:  # Only the foreground group may read.
            stack.callback(os.setpgid, 0, os.getpgrp() if os.getpgrp() != os.getpid() else 0)
            os.setpgid(0, group)
        original = os.dup(0)
        stack.callback(os.close, original)
        stack.callback(os.dup2, original, 0)
        os.dup2(terminal, 0)
        if os.isatty(1):
            _buffer_lines()
        yield True


@cache
def _buffer_lines() -> None:
    """Under ``PYTHONUNBUFFERED``, readline writes a prompt letter by letter, and other output could split it."""
    library = ctypes.CDLL(None)
    library.malloc.restype = ctypes.c_void_p
    with suppress(ValueError):  # macOS has another name for the stream.
        stream = ctypes.c_void_p.in_dll(library, "stdout")
        buffer = ctypes.c_void_p(library.malloc(ctypes.c_size_t(_BUFFER_BYTES)))
        library.setvbuf(stream, buffer, _LINE_BUFFERED, ctypes.c_size_t(_BUFFER_BYTES))


def restore_echo(path: str, group: int) -> None:
    """Leave the mode for line editing, in which a process that exits at a prompt leaves the terminal."""
    with _open(path) as terminal, suppress(termios.error):
        modes = termios.tcgetattr(terminal)
        if _is_in_foreground(terminal, group) and not modes[3] & termios.ECHO:
            fcntl.flock(terminal, fcntl.LOCK_EX | fcntl.LOCK_NB)  # This fails if a prompt is still open.
            modes[0] |= termios.ICRNL
            modes[3] |= termios.ECHO | termios.ICANON
            termios.tcsetattr(terminal, termios.TCSANOW, modes)


def _is_in_foreground(terminal: int, group: int) -> bool:
    return not group or os.tcgetpgrp(terminal) == group


@contextmanager
def _open(path: str) -> Iterator[int]:
    terminal = os.open(path, os.O_RDWR | os.O_NOCTTY)
    try:
        yield terminal
    finally:
        os.close(terminal)
