"""Simulate Windows by removing modules and names that it lacks. Import this only in a subprocess."""

import os
import re
import select
import selectors
import signal
import socket
import sys
from functools import partial
from importlib import import_module

# These choose an implementation by platform, so they must be imported intact.
for name in (
    "asyncio",
    "ctypes",
    "getpass",
    "multiprocessing",
    "shutil",
    "subprocess",
    "tempfile",
    "psutil",
    "psycopg",
):
    import_module(name)
socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)
selectors.DefaultSelector = selectors.SelectSelector

MISSING = {
    os: r"O_(DIRECTORY|NOFOLLOW|CLOEXEC|NONBLOCK|PATH)|W(?!_OK)[A-Z]+|fork\w*|register_at_fork|killpg"
    r"|[gs]et(e?[ug]id|pgid|pgrp|sid)|wait(3|4|id)?|p(read|write)v?|f?statvfs|fdatasync|[fl]?chown|fchmod"
    r"|uname|sysconf|major|minor|pipe2|pidfd_open|sched_\w+|getloadavg",
    signal: r"SIG(?!(ABRT|FPE|ILL|INT|SEGV|TERM|_DFL|_IGN)$)\w+|alarm|pause|[gs]etitimer|pthread_\w+",
    socket: r"AF_UNIX|SO_PEERCRED|MSG_DONTWAIT|SCM_\w+|(send|recv)_fds",
    select: r"e?poll|E?POLL\w+",
}
for module, pattern in MISSING.items():
    for name in dir(module):
        if re.fullmatch(pattern, name):
            delattr(module, name)
sys.modules.update(dict.fromkeys(("fcntl", "grp", "pwd", "resource", "termios")))
