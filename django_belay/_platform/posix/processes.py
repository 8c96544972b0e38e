"""Starting and stopping processes."""

import ctypes
import os
import select
import shlex
import signal
import stat
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any, NoReturn

CAN_FORK = True
#: Multiplies the timeouts that must leave time for a journal owner to start.
TIMEOUT_FACTOR = 1
#: Whether each signal pauses a worker or resumes it.
PAUSE_SIGNALS = {signal.SIGUSR1: True, signal.SIGUSR2: False}

_C_LIBRARY = ctypes.CDLL(None)

#: Starts this package's own processes. ``pass_fds`` takes sockets, and the results of ``share_file()``.
Popen = subprocess.Popen[bytes]
register_at_fork = os.register_at_fork


def start_detached(command: Sequence[str], **options: Any) -> Popen:
    """Start a process in a new session, which neither Ctrl-C nor the exit of this process stops."""
    return subprocess.Popen(command, start_new_session=True, **options)  # noqa: S603 - our own commands


def kill_detached(process: Popen) -> None:
    """Kill a result of ``start_detached()``, and the programs that it has started."""
    os.killpg(process.pid, signal.SIGKILL)


def start_watchdog(process: Popen) -> Popen:
    """Start a process that terminates ``process`` if this one is killed, which closes a pipe."""
    command = ["/bin/sh", "-c", 'read -r _; kill "$0" 2>/dev/null', str(process.pid)]
    return start_detached(command, stdin=subprocess.PIPE)


def restart(environment: Mapping[str, str]) -> NoReturn:
    """Run this process's command again in a new interpreter, with the files that it inherited."""
    os.execve(sys.executable, sys.orig_argv, environment)  # noqa: S606 - our own interpreter


def share_file(fd: int) -> int:
    """Return the number under which a subprocess can inherit an open file."""
    return fd


def open_shared_file(number: int) -> int:
    """Return the descriptor of an inherited file."""
    return number


def on_terminate(handler: Callable[[int, FrameType | None], object]) -> None:
    """Handle SIGTERM, which ``Popen.terminate()`` sends."""
    signal.signal(signal.SIGTERM, handler)


def terminate_self() -> None:
    os.kill(os.getpid(), signal.SIGTERM)


def on_child_exit(callback: Callable[[], object]) -> None:
    """Call a function when a child process has to be reaped."""
    signal.signal(signal.SIGCHLD, lambda _number, _frame: callback())


def is_in_session(pid: int) -> bool:
    """Return whether a process belongs to the session of this one."""
    try:
        return os.getsid(pid) == os.getsid(0)
    except OSError:
        return False


def wait_for_status(process: subprocess.Popen[bytes]) -> int:
    """Wait for a process, and return what ``os.system()`` would."""
    return os.waitpid(process.pid, 0)[1]


def quote(argument: str) -> str:
    """Quote an argument of a command that the user may paste into a shell. The result is printable."""
    if argument.isprintable():
        return shlex.quote(argument)
    # Not every sh has $'...', so it is used only for the final line breaks, which $(...) would remove.
    text = argument.rstrip("\n")
    escaped = "".join(
        char
        if char.isprintable() and char not in "\\'\"!"
        else "".join(f"\\0{byte:03o}" for byte in char.encode(errors="surrogateescape"))
        for char in text
    )
    return f"\"$(printf %b '{escaped}')\"" + "$'\\n'" * (len(argument) - len(text))


def quote_user() -> str:
    """Return the argument that names the user in such a command."""
    return '"$(whoami)"'


def read_environment() -> dict[str, str]:
    """Return the environment that programs inherit. ``os.environ`` misses ``os.putenv()`` and native code."""
    pointers: Any = ctypes.POINTER(ctypes.c_char_p).in_dll(_C_LIBRARY, "environ")
    # This runs no bytecode, so no other Python thread can change the array in the meantime.
    entries = list(iter(iter(pointers).__next__, None)) if pointers else []
    pairs = (os.fsdecode(entry).partition("=") for entry in entries)
    return {name: value for name, equals, value in pairs if name and equals}


def can_lose_reader(number: int) -> bool:
    """Return whether a descriptor's reader can go away for good. That of a named pipe can come back."""
    try:
        status = os.fstat(number)
        if not stat.S_ISFIFO(status.st_mode):
            return stat.S_ISSOCK(status.st_mode) or os.isatty(number)
        reader, writer = os.pipe()
        with open(reader, "rb"), open(writer, "wb"):
            return os.fstat(writer).st_dev == status.st_dev
    except OSError:
        return False


def find_unread(numbers: Sequence[int], *, wait: bool) -> list[int]:
    """Return the descriptors whose readers have gone for good. Waiting also ends if one of them is closed."""
    poll = select.poll()
    for number in numbers:
        poll.register(number, 0)  # Errors are always reported.
    events = poll.poll(None if wait else 0)
    broken = [number for number, event in events if event & (select.POLLERR | select.POLLHUP)]
    # A terminal that has hung up no longer counts as one.
    return [number for number in broken if can_lose_reader(number) or stat.S_ISCHR(os.fstat(number).st_mode)]
