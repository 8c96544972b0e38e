"""Hooks for injecting file system failures in tests. They do nothing unless a test arms them.

``point()`` is called before each write, sync, rename and unlink, and ``done()`` afterward. Tests use the
reported steps to reconstruct the files that a power failure would leave behind.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal, Protocol


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """A completed file system operation. ``path`` and ``target`` are absolute."""

    action: Literal[
        "create", "write", "fsync", "fsync_dir", "rename", "replace", "exchange", "unlink", "mkdir", "rmdir"
    ]
    point: str
    path: str
    target: str = ""
    offset: int = 0
    data: bytes = b""


class Watcher(Protocol):
    """A test hook that observes file system operations and can make them fail."""

    def before(self, name: str) -> None:
        """Run before the named operation. Raise an exception to prevent it."""

    def after(self, step: Step) -> None:
        """Run after a successful operation."""


_watcher: Watcher | None = None


def point(name: str) -> None:
    """Give the watcher, if any, a chance to fail the named operation."""
    if _watcher is not None:
        _watcher.before(name)


def done(step: Step) -> None:
    """Report a completed operation to the watcher, if any."""
    if _watcher is not None:
        _watcher.after(step)


def is_armed() -> bool:
    """Return whether a watcher is installed, so that callers can skip building a ``Step``."""
    return _watcher is not None


@contextmanager
def arm(watcher: Watcher) -> Iterator[None]:
    """Install a failpoint watcher in this process for the duration of the block."""
    global _watcher
    before, _watcher = _watcher, watcher
    try:
        yield
    finally:
        _watcher = before
