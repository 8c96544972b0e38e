"""Explain why a path cannot be opened as a store. The results are only used in error messages."""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass
from itertools import islice
from typing import Final

from . import layout

_MAX_SCANNED_NAMES: Final = 1_000
_MAX_REPORTED_NAMES: Final = 4
_USE_ROOT: Final = (
    f"use a directory that contains {layout.MARKER}, {layout.CURRENT}, {layout.EPOCHS} and {layout.LOCK}"
)
_STORE_ENTRIES: Final = frozenset({layout.MARKER, layout.CURRENT, layout.EPOCHS})
_STAGING_PREFIXES: Final = (".tay-v2-marker-", ".tay-current-")
_KNOWN_DIRECTORIES: Final = {
    ".git": "a git checkout",
    "PG_VERSION": "a PostgreSQL data directory",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Diagnosis:
    """A description of the file or directory found at a path, with advice for the operator."""

    description: str
    advice: str


def diagnose_path(path: str) -> Diagnosis | None:
    """Describe the contents of an absolute path, or return None if it appears to be a store."""
    current = "/"
    for name in filter(None, path.split("/")):
        parent, current = current, os.path.join(current, name)
        try:
            info = os.lstat(current)
        except FileNotFoundError:
            return Diagnosis(
                description=f"no such directory (the nearest existing parent is {_escape(parent)})",
                advice="correct the path, or create a store there with `belay_journal init`",
            )
        except OSError:
            return diagnose_permissions(current)
        if stat.S_ISLNK(info.st_mode):
            real = _escape(os.path.realpath(path))
            return Diagnosis(
                description=f"a symbolic link at {_escape(current)}",
                advice=f"links are not followed, so use the real path {real}",
            )
        if not stat.S_ISDIR(info.st_mode):
            return _describe_file(current, info)
    return _describe_directory(path)


def diagnose_permissions(path: str) -> Diagnosis | None:
    """Describe the first component of ``path`` that the current user cannot access, if any."""
    current = "/"
    for name in filter(None, path.split("/")):
        parent, current = current, os.path.join(current, name)
        try:
            os.lstat(current)
        except PermissionError:
            return _describe_denied(parent)
        except OSError:
            return None
    try:
        os.close(os.open(current, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC))
    except PermissionError:
        return _describe_denied(current)
    except OSError:
        return None
    return None


def _describe_denied(path: str) -> Diagnosis:
    info = os.lstat(path)
    return Diagnosis(
        description=f"a path that user {os.geteuid()} cannot read ({_escape(path)}, owned by user {info.st_uid} "
        f"with mode {stat.S_IMODE(info.st_mode):04o})",
        advice="run the command as the user that runs the workers",
    )


def _describe_file(path: str, info: os.stat_result) -> Diagnosis:
    description = f"a {info.st_size:,}-byte file" if stat.S_ISREG(info.st_mode) else "a special file"
    root = _find_enclosing_store(path)
    if root is not None:
        return Diagnosis(description=f"{description} inside a store", advice=f"use {root}")
    return Diagnosis(description=f"{description}, not a directory", advice=_USE_ROOT)


def _describe_directory(path: str) -> Diagnosis | None:
    try:
        with os.scandir(path) as entries:
            names = sorted(entry.name for entry in islice(entries, _MAX_SCANNED_NAMES))
    except OSError:
        return diagnose_permissions(path)
    if all(name == layout.LOCK or name.startswith(_STAGING_PREFIXES) for name in names):
        return Diagnosis(
            description="files left by an interrupted `init`, with no jobs"
            if names
            else "an empty directory",
            advice=f"create a store there with `belay_journal init {_escape(path)} --use-empty`, or {_USE_ROOT}",
        )
    if _STORE_ENTRIES & set(names):
        return None if layout.LOCK in names else _describe_missing_lock()
    if layout.LEGACY_MARKER in names:
        return Diagnosis(
            description="a store in the Store v1 format",
            advice="only Store-v2 is supported, so migrate it with Tay 1.4.x first",
        )
    return _describe_nearby_store(path, names) or _describe_unrelated(names)


def _describe_missing_lock() -> Diagnosis:
    return Diagnosis(
        description=f"a store without its {layout.LOCK} file",
        advice="copy the store again including that file, restore a backup, "
        f"or create an empty {layout.LOCK} if you are sure that no process is using the store",
    )


def _describe_nearby_store(path: str, names: list[str]) -> Diagnosis | None:
    stores = [name for name in names if layout.is_store(os.path.join(path, name))]
    if stores:
        roots = " or ".join(_escape(os.path.join(path, name)) for name in stores[:_MAX_REPORTED_NAMES])
        return Diagnosis(description="the parent directory of a store", advice=f"use {roots}")
    root = _find_enclosing_store(path)
    return None if root is None else Diagnosis(description="a subdirectory of a store", advice=f"use {root}")


def _find_enclosing_store(path: str) -> str | None:
    root = layout.find_enclosing_store(path)
    return None if root is None else _escape(root)


def _describe_unrelated(names: list[str]) -> Diagnosis:
    kind = next(
        (kind for name, kind in _KNOWN_DIRECTORIES.items() if name in names), "a directory of unrelated files"
    )
    examples = ", ".join(_escape(name) for name in names[:_MAX_REPORTED_NAMES])
    ellipsis = ", …" if len(names) > _MAX_REPORTED_NAMES else ""
    return Diagnosis(description=f"{kind} ({examples}{ellipsis})", advice=_USE_ROOT)


def _escape(text: str) -> str:
    """Escape a file name if it contains unprintable characters."""
    return text if text.isprintable() else ascii(text)
