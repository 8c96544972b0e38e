"""Reserve standard output for the protocol of ``belay_mcp``. Anything else that is written goes to standard error."""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from typing import Any, BinaryIO, TextIO, cast

_protocol: BinaryIO | None = None


def reserve() -> None:
    """Divert the descriptor, which subprocesses and log handlers also use. Text that is still buffered follows it."""
    global _protocol
    if _protocol is None and not {"-h", "--help", "--version"} & set(sys.argv):
        _protocol = open(os.dup(1), "wb", closefd=False)  # noqa: SIM115 - it lasts as long as the process
        os.dup2(2, 1)


@contextmanager
def serving() -> Iterator[None]:
    """Give the reserved output, if there is one, to a server that runs in this thread."""
    with redirect_stdout(cast(TextIO, _Stream(sys.stdout, _protocol)) if _protocol else sys.stdout):
        yield


class _Stream:
    """The server writes to ``sys.stdout.buffer``. Its tools run in other threads."""

    def __init__(self, stream: TextIO, protocol: BinaryIO) -> None:
        self._stream, self._protocol, self._thread = stream, protocol, threading.current_thread()

    def __getattr__(self, name: str) -> Any:
        is_server = name == "buffer" and threading.current_thread() is self._thread
        return self._protocol if is_server else getattr(self._stream, name)
