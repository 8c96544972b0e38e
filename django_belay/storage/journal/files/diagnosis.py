"""Explain why a path cannot be opened as a store. The results are only used in error messages."""

import os
import stat
from itertools import islice
from pathlib import PurePath
from typing import Final, NamedTuple

from django_belay._platform import files, permissions
from django_belay.exceptions import JournalError
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.messages import ADVICE

from . import layout

_MAX_SCANNED_NAMES: Final = 1_000
_MAX_REPORTED_NAMES: Final = 4
_ROOT: Final = (
    f"a directory that contains {layout.MARKER}, {layout.CURRENT}, {layout.EPOCHS} and {layout.LOCK}"
)
_STORE_ENTRIES: Final = frozenset({layout.MARKER, layout.CURRENT, layout.EPOCHS})
_STAGING_PREFIXES: Final = (".tay-v2-marker-", ".tay-current-")
_KNOWN_DIRECTORIES: Final = {
    ".git": "a git checkout",
    "PG_VERSION": "a PostgreSQL data directory",
}


# Error codes that suggest a wrong path.
_WRONG_PATH_CODES: Final = frozenset(
    {
        "already_initialized",
        "eloop",
        "enotdir",
        "existing_root_or_lock_missing",
        "initialization_required",
        "missing_history",
        "missing_metadata",
        "store_v1_unsupported",
    }
)


class _Diagnosis(NamedTuple):
    """A description of the file or directory found at a path, with advice for the operator."""

    description: str
    advice: str | None


def diagnose(error: JournalError, path: str | None) -> JournalError:
    """Describe what is at the store's ``path``, if a wrong path or a permission caused the error."""
    diagnosis = None
    if error.refusal in ("eacces", "eperm") and error.path is not None:
        diagnosis = _diagnose_permissions(error.path)
    elif error.refusal in _WRONG_PATH_CODES and path:
        path = os.path.abspath(path)
        if error.refusal in ("eloop", "enotdir") and error.path and not layout.is_within(error.path, path):
            path = error.path  # The error is in another argument, such as the destination of a copy.
        diagnosis = _diagnose_path(path)
        if error.refusal == "already_initialized":
            diagnosis = _Diagnosis("a store" if diagnosis is None else diagnosis.description, None)
    if diagnosis is None:
        return error
    found, advice = diagnosis
    return journal_error(
        error.kind, error.refusal, found, path=error.path, finding=f"found {found}", advice=advice
    )


def _diagnose_path(path: str) -> _Diagnosis | None:
    """Describe the contents of an absolute path, or return None if it appears to be a store."""
    current, *names = PurePath(path).parts
    for name in names:
        parent, current = current, os.path.join(current, name)
        try:
            info = os.lstat(current)
        except FileNotFoundError:
            return _Diagnosis(
                f"no such directory (the nearest existing parent is {_escape(parent)})",
                "Correct the path, or create a store there with `belay_journal init`.",
            )
        except OSError:
            return _diagnose_permissions(current)
        if stat.S_ISLNK(info.st_mode):
            real = _escape(os.path.realpath(path))
            return _Diagnosis(
                f"a symbolic link at {_escape(current)}",
                f"Links are not followed, so use the real path {real}.",
            )
        if not stat.S_ISDIR(info.st_mode):
            return _describe_file(current, info)
    return _describe_directory(path)


def _diagnose_permissions(path: str) -> _Diagnosis | None:
    """Describe the first component of ``path`` that the current user cannot access, if any."""
    if permissions.ARE_INHERITED:  # User IDs and modes would explain nothing.
        return None
    reached, *names = PurePath(os.path.abspath(path)).parts
    try:
        for name in names:
            os.lstat(os.path.join(reached, name))
            reached = os.path.join(reached, name)
        os.close(os.open(reached, files.READ_FLAGS))
    except OSError as error:
        return _describe_denied(reached) if isinstance(error, PermissionError) else None
    return None


def _describe_denied(path: str) -> _Diagnosis:
    info = os.lstat(path)
    return _Diagnosis(
        f"a path that user {files.user_id()} cannot read ({_escape(path)}, owned by user {info.st_uid} "
        f"with mode {stat.S_IMODE(info.st_mode):04o})",
        "Run the command as the user that runs the workers.",
    )


def _describe_file(path: str, info: os.stat_result) -> _Diagnosis:
    description = f"a {info.st_size:,}-byte file" if stat.S_ISREG(info.st_mode) else "a special file"
    root = layout.find_enclosing_store(path)
    if root is not None:
        return _Diagnosis(f"{description} inside a store", f"Use {_escape(root)}.")
    return _Diagnosis(f"{description}, not a directory", f"Use {_ROOT}.")


def _describe_directory(path: str) -> _Diagnosis | None:
    try:
        with os.scandir(path) as entries:
            names = sorted(entry.name for entry in islice(entries, _MAX_SCANNED_NAMES))
    except OSError:
        return _diagnose_permissions(path)
    if all(name == layout.LOCK or name.startswith(_STAGING_PREFIXES) for name in names):
        return _Diagnosis(
            "files left by an interrupted `init`, with no jobs" if names else "an empty directory",
            f"Create a store there with `belay_journal init {_escape(path)} --use-empty`, or use {_ROOT}.",
        )
    if _STORE_ENTRIES & set(names):
        return None if layout.LOCK in names else _describe_missing_lock()
    if layout.LEGACY_MARKER in names:
        return _Diagnosis("a store in the Store v1 format", ADVICE["store_v1_unsupported"])
    return _describe_nearby_store(path, names) or _describe_unrelated(names)


def _describe_missing_lock() -> _Diagnosis:
    return _Diagnosis(
        f"a store without its {layout.LOCK} file",
        "Copy the store again including that file, restore a backup, "
        f"or create an empty {layout.LOCK} if you are sure that no process is using the store.",
    )


def _describe_nearby_store(path: str, names: list[str]) -> _Diagnosis | None:
    stores = [name for name in names if layout.is_store(os.path.join(path, name))]
    if stores:
        roots = " or ".join(_escape(os.path.join(path, name)) for name in stores[:_MAX_REPORTED_NAMES])
        return _Diagnosis("the parent directory of a store", f"Use {roots}.")
    root = layout.find_enclosing_store(path)
    return None if root is None else _Diagnosis("a subdirectory of a store", f"Use {_escape(root)}.")


def _describe_unrelated(names: list[str]) -> _Diagnosis:
    kind = next(
        (kind for name, kind in _KNOWN_DIRECTORIES.items() if name in names), "a directory of unrelated files"
    )
    examples = ", ".join(_escape(name) for name in names[:_MAX_REPORTED_NAMES])
    ellipsis = ", …" if len(names) > _MAX_REPORTED_NAMES else ""
    return _Diagnosis(f"{kind} ({examples}{ellipsis})", f"Use {_ROOT}.")


def _escape(text: str) -> str:
    """Escape a file name if it contains unprintable characters."""
    return text if text.isprintable() else ascii(text)
