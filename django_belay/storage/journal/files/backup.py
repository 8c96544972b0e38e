"""Offline backup and restore. Both copy a store, but a restore first verifies it against a catalog.

The source is locked during the copy, so it must not be in use. Records are not validated, so verify the
copy before opening it. Never run both the source and the copy, because they have the same store ID.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import secrets
import stat
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Final

from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.segment import parse_segment_name

from . import disk, failpoints, layout, writer_process
from .catalog import Entry, encode_catalog, read_catalog, write_catalog
from .disk import Directory, File
from .failpoints import Step
from .filesystem import Durability, check_durable, get_filesystem_type
from .ownership import acquire

_CHUNK: Final = 1 << 20
_MAX_DEPTH: Final = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyOptions:
    """Size limits and durability settings for a backup or restore."""

    durability: Durability = "sync"
    validated_filesystem: bool = False
    max_files: int = 100_000
    max_bytes: int = 10_737_418_240


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyReport:
    """The result of a backup or restore."""

    files: int
    bytes: int
    destination: str
    catalog: str


def backup(
    source: str,
    destination: str,
    catalog: str,
    options: CopyOptions | None = None,
    *,
    progress: Callable[[int, int], None] | None = None,
) -> CopyReport:
    """Copy a store that is not in use to a new directory, and write a catalog of the copied files.

    Raises:
        JournalError: The copy failed. The source is unchanged, and a partial copy is not removed.
    """
    return _copy(source, destination, catalog, None, options or CopyOptions(), progress)


def restore(
    source: str,
    destination: str,
    catalog: str,
    verify: str | None,
    options: CopyOptions | None = None,
    *,
    progress: Callable[[int, int], None] | None = None,
) -> CopyReport:
    """Check a backup against the catalog file ``verify``, then copy it to a new directory."""
    if verify is None:
        raise journal_error("argument", "restore_catalog_required")
    return _copy(source, destination, catalog, verify, options or CopyOptions(), progress)


def _copy(
    source: str,
    destination: str,
    catalog: str,
    verify: str | None,
    options: CopyOptions,
    progress: Callable[[int, int], None] | None,
) -> CopyReport:
    _check_paths(source, destination, catalog, verify)
    try:
        ownership = acquire(source)
    except Exception as error:
        if getattr(error, "refusal", "") == "store_busy":
            raise journal_error("ownership_busy", "source_owned", path=source) from error
        raise
    with (
        ownership,
        _open_directory(os.path.dirname(destination)) as parent,
        _open_directory(os.path.dirname(catalog)) as folder,
    ):
        try:
            check_durable(parent, options.durability, validated=options.validated_filesystem)
            files = _list_files(ownership.root, options)
            if verify is not None:
                _check_catalog(files, read_catalog(verify), verify)
            synced = options.durability == "sync"
            total = sum(item.size for item in files.values())
            _copy_tree(ownership.root, parent, destination, files, synced=synced, progress=progress)
            if _list_files(ownership.root, options) != files:
                raise journal_error("changed_view", "source_changed", path=source)
            data = encode_catalog(files, synced=synced, filesystem=get_filesystem_type(parent))
            with disk.wrap_os_errors(catalog):
                write_catalog(folder, os.path.basename(catalog), data)
        except OSError as error:
            raise disk.io_error(error, destination) from error
    return CopyReport(files=len(files), bytes=total, destination=destination, catalog=catalog)


def _check_paths(source: str, destination: str, catalog: str, verify: str | None) -> None:
    for path in (source, destination, catalog, *([] if verify is None else [verify])):
        parts = path.split("/")
        if not os.path.isabs(path) or "\x00" in path or ".." in parts or os.path.normpath(path) != path:
            raise journal_error("argument", "unsafe_path", path=path)
    if (
        _is_within(source, destination)
        or _is_within(destination, source)
        or layout.find_enclosing_store(destination)
    ):
        raise journal_error("argument", "overlapping_paths", path=destination)
    for path in (catalog, *([] if verify is None else [verify])):
        if _is_within(path, source) or _is_within(path, destination):
            raise journal_error("argument", "catalog_must_be_external", path=path)
    if layout.find_enclosing_store(catalog):
        raise journal_error("argument", "catalog_must_be_external", path=catalog)
    for path in (destination, catalog):
        if os.path.lexists(path):
            raise journal_error("argument", "destination_exists", path=path)


def _is_within(inner: str, outer: str) -> bool:
    return inner == outer or inner.startswith(outer.rstrip("/") + "/")


def _list_files(root: Directory, options: CopyOptions) -> dict[str, Entry]:
    """Return the size and SHA-256 digest of every file in the store, keyed by relative path."""
    files: dict[str, Entry] = {}
    budget = options.max_bytes
    for path, directory, name, info in _walk(root, "", 0):
        if not disk.is_single_file(info):
            raise journal_error("discovery", "unsafe_file", path=root.child(path))
        if len(files) >= options.max_files:
            raise journal_error("resource_limit", "file_budget", options.max_files, path=root.path)
        budget -= info.st_size
        if budget < 0:
            raise journal_error("resource_limit", "byte_budget", options.max_bytes, path=root.path)
        files[path] = Entry(size=info.st_size, sha256=_digest(directory, name))
    for name in (layout.LOCK, layout.MARKER, layout.CURRENT):
        if name not in files:
            raise journal_error("discovery", "missing_metadata", name, path=root.path)
    if not any(parse_segment_name(path.rsplit("/", 1)[-1]) for path in files):
        raise journal_error("discovery", "missing_history", path=root.path)
    return files


def _walk(
    directory: Directory, prefix: str, depth: int
) -> Iterator[tuple[str, Directory, str, os.stat_result]]:
    for name in layout.list_names(directory):
        if not name.isprintable() or not name.isascii() or depth > _MAX_DEPTH:
            raise journal_error("discovery", "unsafe_name", path=directory.path)
        info = disk.entry_stat(directory, name)
        if info is None:
            raise journal_error("changed_view", "source_changed", path=directory.child(name))
        path = f"{prefix}{name}"
        if stat.S_ISDIR(info.st_mode):
            child = disk.open_directory(name, within=directory)
            try:
                yield from _walk(child, f"{path}/", depth + 1)
            finally:
                child.close()
        else:
            yield path, directory, name, info


def _digest(directory: Directory, name: str) -> str:
    with closing(disk.open_file(directory, name)) as file:
        return disk.compute_sha256(file).hex()


def _check_catalog(files: dict[str, Entry], catalog: dict[str, Entry], path: str) -> None:
    if files != catalog:
        mismatch = min(name for name in files.keys() | catalog.keys() if files.get(name) != catalog.get(name))
        raise journal_error("physical_corruption", "archive_checksum_mismatch", mismatch, path=path)


def _copy_tree(
    source: Directory,
    parent: Directory,
    destination: str,
    files: dict[str, Entry],
    *,
    synced: bool,
    progress: Callable[[int, int], None] | None,
) -> None:
    name = os.path.basename(destination)
    stage_name = f".{name}.tay-copy-{secrets.token_hex(12)}"
    stage = disk.mkdir(parent, stage_name, "copy.mkdir")
    total = sum(item.size for item in files.values())
    copied = 0
    lock: File | None = None
    # Copy CURRENT last so that a partial copy cannot be opened as a store.
    order = [path for path in files if path != layout.CURRENT] + [layout.CURRENT]
    try:
        for path in order:
            _copy_file(source, stage, path, files[path], synced=synced)
            copied += files[path].size
            if path == layout.LOCK:
                lock = disk.open_file(stage, layout.LOCK)
                fcntl.flock(lock.fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if progress is not None:
                progress(copied, total)
        if synced:
            _sync_directories(stage)
        _rename(parent, stage_name, name)
        if synced:
            disk.fsync_dir(parent, "copy.parent.fsync_dir")
            disk.fsync_ancestors(parent.path, "copy.ancestor.fsync_dir")
    finally:
        if lock is not None:
            lock.close()
        stage.close()


def _copy_file(source: Directory, stage: Directory, path: str, expected: Entry, *, synced: bool) -> None:
    *folders, name = path.split("/")
    with _descend(source, folders) as origin, _descend(stage, folders, create=True) as target:
        source_file = disk.open_file(origin, name)
        try:
            target_file = disk.create(target, name, "copy.file.create")
            try:
                digest, position = hashlib.sha256(), 0
                while chunk := os.pread(source_file.fd, _CHUNK, position):
                    disk.write(target_file, position, chunk, "copy.file.write")
                    digest.update(chunk)
                    position += len(chunk)
                if (position, digest.hexdigest()) != (expected.size, expected.sha256):
                    raise journal_error("changed_view", "source_changed", path=source_file.path)
                if synced:
                    disk.fsync(target_file, "copy.file.fsync")
            finally:
                target_file.close()
        finally:
            source_file.close()


@contextmanager
def _descend(root: Directory, folders: list[str], *, create: bool = False) -> Iterator[Directory]:
    current = Directory(fd=os.dup(root.fd), path=root.path)
    try:
        for folder in folders:
            if create and disk.entry_stat(current, folder) is None:
                child = disk.mkdir(current, folder, "copy.mkdir")
            else:
                child = disk.open_directory(folder, within=current)
            current.close()
            current = child
        yield current
    finally:
        current.close()


@contextmanager
def _open_directory(path: str) -> Iterator[Directory]:
    try:
        directory = disk.open_path(path)
    except OSError as error:
        raise disk.io_error(error, path) from error
    try:
        yield directory
    finally:
        directory.close()


def _sync_directories(directory: Directory) -> None:
    for name in layout.list_names(directory):
        info = disk.entry_stat(directory, name)
        if info is not None and stat.S_ISDIR(info.st_mode):
            child = disk.open_directory(name, within=directory)
            try:
                _sync_directories(child)
            finally:
                child.close()
    disk.fsync_dir(directory, "copy.fsync_dir")


def _rename(parent: Directory, stage: str, name: str) -> None:
    failpoints.point("copy.rename")
    try:
        writer_process.rename_noreplace(parent.fd, stage, parent.fd, name)
    except FileExistsError as error:
        raise journal_error("argument", "destination_exists", path=parent.child(name)) from error
    failpoints.done(
        Step(action="rename", point="copy.rename", path=parent.child(stage), target=parent.child(name))
    )
