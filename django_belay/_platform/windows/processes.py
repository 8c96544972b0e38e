"""Starting and stopping processes.

Windows cannot send SIGTERM to another process, so a process that handles it waits for a named event. An
environment variable stands in for the session. A watchdog runs this file as a script.
"""

import ctypes
import msvcrt
import os
import re
import secrets
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from ctypes.wintypes import HANDLE
from types import FrameType
from typing import Any, NoReturn

import psutil

assert sys.platform == "win32"

CAN_FORK = False
TIMEOUT_FACTOR = 6
PAUSE_SIGNALS: dict[int, bool] = {}

_SESSION_VARIABLE = "BELAY_SESSION"
_TERMINATE_EVENT = "django_belay-terminate-{pid}"
_EVENT_MODIFY_STATE = 2
_PROCESS_TERMINATE = 1
_INFINITE = -1

_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel32.CreateEventW.restype = _kernel32.OpenEventW.restype = _kernel32.OpenProcess.restype = HANDLE


class Popen(subprocess.Popen[bytes]):
    """A process that always has its own process group, which Ctrl-C does not reach."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        env: Mapping[str, str],
        pass_fds: Sequence[int] = (),
        creationflags: int = 0,
        **options: Any,
    ) -> None:
        if command[0] == sys.executable and sys.prefix != sys.base_prefix:
            # Like multiprocessing, skip the virtual environment's launcher, so that the pid is Python's own.
            command = [sys._base_executable, *command[1:]]  # type: ignore[attr-defined]
            env = {**env, "__PYVENV_LAUNCHER__": sys.executable}
        for handle in pass_fds:
            os.set_handle_inheritable(handle, True)
        super().__init__(
            command,
            env=env,
            creationflags=creationflags | subprocess.CREATE_NEW_PROCESS_GROUP,
            startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": list(pass_fds)}),
            **options,
        )

    def terminate(self) -> None:
        if self.poll() is None:
            _terminate(self.pid)


def register_at_fork(**hooks: Callable[[], object]) -> None:
    pass


def start_detached(command: Sequence[str], *, env: Mapping[str, str], **options: Any) -> Popen:
    # Its output goes to a log, which is read as UTF-8.
    env = {**env, _SESSION_VARIABLE: secrets.token_hex(8), "PYTHONIOENCODING": "utf-8:surrogateescape"}
    return Popen(command, env=env, creationflags=subprocess.CREATE_NO_WINDOW, **options)


def kill_detached(process: Popen) -> None:
    for pid in _list_tree(process.pid):
        _kill(pid)


def start_watchdog(process: Popen) -> Popen:
    command = [sys.executable, "-P", __file__, str(process.pid)]
    # Windows does not reuse the pid while the watchdog holds this handle.
    handle = _kernel32.OpenProcess(_PROCESS_TERMINATE, False, process.pid)
    try:
        return start_detached(command, env=os.environ, stdin=subprocess.PIPE, pass_fds=[handle])
    finally:
        _kernel32.CloseHandle(HANDLE(handle))


def restart(environment: Mapping[str, str]) -> NoReturn:
    # After os.execve(), the parent would see this process exit.
    os._exit(Popen([sys.executable, *sys.orig_argv[1:]], env=environment, close_fds=False).wait())


def can_lose_reader(number: int) -> bool:
    return False  # Only a write can tell.


def find_unread(numbers: Sequence[int], *, wait: bool) -> list[int]:
    return []


def share_file(fd: int) -> int:
    return msvcrt.get_osfhandle(fd)


def open_shared_file(number: int) -> int:
    return msvcrt.open_osfhandle(number, 0)


def on_terminate(handler: Callable[[int, FrameType | None], object]) -> None:
    for number in (signal.SIGTERM, signal.SIGBREAK):  # runserver tells users to press Ctrl-Break.
        signal.signal(number, handler)
    event = _kernel32.CreateEventW(None, False, False, _TERMINATE_EVENT.format(pid=os.getpid()))

    def listen() -> None:
        while _kernel32.WaitForSingleObject(HANDLE(event), _INFINITE) == 0:
            terminate_self()

    threading.Thread(target=listen, name="belay-terminate", daemon=True).start()


def terminate_self() -> None:
    signal.raise_signal(signal.SIGTERM)


def on_child_exit(callback: Callable[[], object]) -> None:
    pass  # Windows has no zombies.


def is_in_session(pid: int) -> bool:
    try:
        process = psutil.Process(pid)
        # Callers look for descendants, so there is no need to read the memory of older processes.
        is_younger = process.create_time() >= psutil.Process().create_time()
        return is_younger and _read_session(process) == os.environ.get(_SESSION_VARIABLE)
    except psutil.Error, OSError:
        return False


def wait_for_status(process: subprocess.Popen[bytes]) -> int:
    return process.wait()


def quote(argument: str) -> str:
    # cmd.exe and PowerShell escape these characters differently, so the user must quote such a name.
    if re.search(r'["“”„$`%!]|\\$', argument) or not argument.isprintable():
        return "<<NAME>>"
    return f'"{argument}"'


def quote_user() -> str:
    return quote(os.getlogin())


def read_environment() -> dict[str, str]:
    return dict(psutil.Process().environ())


def _terminate(root: int) -> None:
    """Signal the first process of a tree that handles SIGTERM. If none does, kill them all."""
    if _send_sigterm(root):  # Listing the tree is slow, and a late signal would count as a second one.
        return
    tree = _list_tree(root)
    if not any(map(_send_sigterm, tree)):
        for pid in tree:
            _kill(pid)


def _send_sigterm(pid: int) -> bool:
    """Signal a process if it handles SIGTERM, and return whether it does."""
    if event := _kernel32.OpenEventW(_EVENT_MODIFY_STATE, False, _TERMINATE_EVENT.format(pid=pid)):
        _kernel32.SetEvent(HANDLE(event))
        _kernel32.CloseHandle(HANDLE(event))
    return bool(event)


def _kill(pid: int) -> None:
    """Kill a process with exit code 0. Any other code would look like a failure of its own."""
    if handle := _kernel32.OpenProcess(_PROCESS_TERMINATE, False, pid):
        _kernel32.TerminateProcess(HANDLE(handle), 0)
        _kernel32.CloseHandle(HANDLE(handle))


def _list_tree(root: int) -> list[int]:
    """Return a pid, followed by those of its descendants in the same session."""
    pids = [root]
    with suppress(psutil.Error, OSError):
        process = psutil.Process(root)
        session = _read_session(process)
        for child in process.children(recursive=True):
            with suppress(psutil.Error, OSError):
                if _read_session(child) == session:
                    pids.append(child.pid)
    return pids


def _read_session(process: psutil.Process) -> str | None:
    session: str | None = process.environ().get(_SESSION_VARIABLE)
    return session


if __name__ == "__main__":
    sys.stdin.read()
    _terminate(int(sys.argv[1]))
