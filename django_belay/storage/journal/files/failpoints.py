"""Hooks for injecting file system failures in tests. They do nothing unless a test arms them.

Each write, sync, rename and unlink runs in a ``step()`` block. Tests use the reported steps to reconstruct the
files that a power failure would leave behind.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Literal, Protocol

Action = Literal[
    "create", "write", "fsync", "fsync_dir", "rename", "replace", "exchange", "unlink", "mkdir", "rmdir"
]


@dataclass(frozen=True, slots=True, kw_only=True)
class FileOperation:
    """A completed file system operation. ``path`` and ``target`` are absolute."""

    action: Action
    point: str
    path: str
    target: str = ""
    offset: int = 0
    data: bytes = b""


class Watcher(Protocol):
    """A test hook that observes file system operations and can make them fail."""

    def before(self, name: str) -> None:
        """Run before the named operation. Raise an exception to prevent it."""

    def after(self, step: FileOperation) -> None:
        """Run after a successful operation."""


_watcher: Watcher | None = None


@contextmanager
def step(action: Action, point: str, path: str, **details: Any) -> Iterator[None]:
    """Give the watcher, if any, a chance to fail the block's operation, and report it once it has succeeded."""
    if _watcher is not None:
        _watcher.before(point)
    yield
    if _watcher is not None:
        _watcher.after(FileOperation(action=action, point=point, path=path, **details))


@contextmanager
def arm(watcher: Watcher) -> Iterator[None]:
    """Install a failpoint watcher in this process for the duration of the block."""
    global _watcher
    before, _watcher = _watcher, watcher
    try:
        yield
    finally:
        _watcher = before
