"""Backup and restore. Both copy a store, but a restore first verifies it against a catalog.

A catalog is a JSON file that lists the size and digest of each copied file.

A source that is not in use is locked and copied whole. Records are not validated, so verify the
copy before opening it. Never run both the source and the copy, because they have the same store ID.
"""

import hashlib
import json
import os
import secrets
import stat
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import asdict, dataclass
from typing import Any, Final, Protocol

from django_belay._platform import files as platform_files
from django_belay.exceptions import JournalLocked
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.segment import parse_segment_name

from . import disk, layout
from .disk import Directory, File
from .filesystem import Durability, check_durable, get_filesystem_type
from .live import LiveFiles, open_live_files
from .ownership import acquire

_MAX_DEPTH: Final = 8
MAX_CATALOG_BYTES: Final = 67_108_864


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """The size and digest of a file in a backup."""

    size: int
    sha256: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CompanionEntry:
    """The digest of a companion's copy, and the permission bits of its original if the system has any."""

    sha256: str
    mode: int | None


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


class Companion(Protocol):
    """Other data that is copied with a store."""

    def fix_moment(self) -> AbstractContextManager[None]:
        """Keep the data from changing during a short block, and then copy it as it was in that block."""

    def restore(self, entry: CompanionEntry | None) -> None:
        """Check the data against its entry in a backup's catalog, if it has one, and copy it."""

    def publish(self) -> CompanionEntry:
        """Make the copy durable, give it its name and return its entry for the new catalog."""


def backup(
    source: str,
    destination: str,
    catalog: str,
    options: CopyOptions | None = None,
    *,
    verify: str | None = None,
    companion: Companion | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> CopyReport:
    """Copy a store, even one that is in use, to a new directory, and write a catalog of the copied files.

    ``verify`` is the path of a catalog that the source must match. The catalog is written last, so it exists only
    if the copies of the store and of any ``companion`` are complete.

    Raises:
        JournalError: The copy failed. The source is unchanged, and a partial copy is not removed.
    """
    options = options or CopyOptions()
    _check_paths(source, destination, catalog, verify)
    # A lock on the store would keep an owner from starting for as long as the companion is copied.
    is_unlocked = companion is not None and verify is None and platform_files.CAN_REPLACE_OPEN_FILES
    with ExitStack() as stack:
        with companion.fix_moment() if companion else nullcontext():
            opening = (
                _open_unlocked(source) if is_unlocked else _open_source(source, may_be_live=verify is None)
            )
            root, live_files = stack.enter_context(opening)
            parent = stack.enter_context(closing(_open_parent(destination)))
            folder = stack.enter_context(closing(_open_parent(catalog)))
            stack.enter_context(disk.wrap_os_errors(destination))
            check_durable(parent, options.durability, validated=options.validated_filesystem)
        live = live_files.measure() if live_files else {}
        files = _list_files(root, live, options)
        if verify is not None:
            expected = _check_catalog(files, verify)
            if companion is not None:
                companion.restore(expected)
        synced = options.durability == "sync"
        pinned = {_get_catalog_path(file, root): file for file in live}
        # A backup that root makes must not disclose the jobs to the user of some other directory.
        inherit_user = verify is not None or os.fstat(root.fd).st_uid == os.fstat(parent.fd).st_uid
        _copy_tree(
            root,
            parent,
            destination,
            files,
            pinned,
            synced=synced,
            inherit_user=inherit_user,
            progress=progress,
        )
        if _list_files(root, live, options) != files:
            raise journal_error("changed_view", "source_changed", path=source)
        content = _build_catalog(files, synced=synced, filesystem=get_filesystem_type(parent))
        if companion is not None:
            # The catalog's keys are fixed, and Tay doesn't read the value of this one.
            content["source_rpo"] = {"database": asdict(companion.publish())}
        data = (json.dumps(content, sort_keys=True, separators=(",", ":")) + "\n").encode()
        with disk.wrap_os_errors(catalog):
            disk.write_new(folder, os.path.basename(catalog), data, "copy.catalog")
            disk.fsync_dir(folder, "copy.catalog.fsync_dir")
    total = sum(item.size for item in files.values())
    return CopyReport(files=len(files), bytes=total, destination=destination, catalog=catalog)


def restore(
    source: str,
    destination: str,
    catalog: str,
    verify: str | None,
    options: CopyOptions | None = None,
    *,
    companion: Companion | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> CopyReport:
    """Check a backup against the catalog file ``verify``, then copy it to a new directory."""
    if verify is None:
        raise journal_error("argument", "restore_catalog_required")
    return backup(
        source, destination, catalog, options, verify=verify, companion=companion, progress=progress
    )


def _check_paths(source: str, destination: str, catalog: str, verify: str | None) -> None:
    catalogs = [catalog] if verify is None else [catalog, verify]
    for path in (source, destination, *catalogs):
        parts = path.split(os.sep)
        if not os.path.isabs(path) or "\x00" in path or ".." in parts or os.path.normpath(path) != path:
            raise journal_error("argument", "unsafe_path", path=path)
    if (
        layout.is_within(source, destination)
        or layout.is_within(destination, source)
        or layout.find_enclosing_store(destination)
    ):
        raise journal_error("argument", "overlapping_paths", path=destination)
    for path in catalogs:
        if layout.is_within(path, source) or layout.is_within(path, destination):
            raise journal_error("argument", "catalog_must_be_external", path=path)
    if layout.find_enclosing_store(catalog):
        raise journal_error("argument", "catalog_must_be_external", path=catalog)
    for path in (destination, catalog):
        if os.path.lexists(path):
            raise journal_error("argument", "destination_exists", path=path)


@contextmanager
def _open_source(path: str, *, may_be_live: bool) -> Iterator[tuple[Directory, LiveFiles | None]]:
    """Lock a store and yield its root. If it is in use, yield its open files too."""
    with ExitStack() as stack, disk.wrap_os_errors(path):
        try:
            root, live = stack.enter_context(acquire(path)).root, None
        except JournalLocked as error:
            if not may_be_live:
                raise journal_error("ownership_busy", "source_owned", path=path) from error
            if not platform_files.CAN_REPLACE_OPEN_FILES:  # The open files would make a compaction fail.
                finding = "a store that is in use cannot be backed up on Windows"
                raise journal_error("ownership_busy", "source_owned", path=path, finding=finding) from error
            root, live = stack.enter_context(_open_unlocked(path))
        yield root, live


@contextmanager
def _open_unlocked(path: str) -> Iterator[tuple[Directory, LiveFiles | None]]:
    with ExitStack() as stack, disk.wrap_os_errors(path):
        root = stack.enter_context(closing(disk.open_path(path)))
        yield root, open_live_files(root, stack)


def _list_files(root: Directory, live: dict[File, int], options: CopyOptions) -> dict[str, Entry]:
    """Return the size and SHA-256 digest of every file to copy, keyed by relative path."""
    files: dict[str, Entry] = {}
    budget = options.max_bytes
    for file, size in live.items() or _walk(root, 0):
        if len(files) >= options.max_files:
            raise journal_error("resource_limit", "file_budget", options.max_files, path=root.path)
        budget -= size
        if budget < 0:
            raise journal_error("resource_limit", "byte_budget", options.max_bytes, path=root.path)
        digest = disk.compute_sha256(file, size).hex()
        files[_get_catalog_path(file, root)] = Entry(size=size, sha256=digest)
    for name in (layout.LOCK, layout.MARKER, layout.CURRENT):
        if name not in files:
            raise journal_error("discovery", "missing_metadata", name, path=root.path)
    if not any(parse_segment_name(path.rsplit("/", 1)[-1]) for path in files):
        raise journal_error("discovery", "missing_history", path=root.path)
    return files


def _get_catalog_path(file: File, root: Directory) -> str:
    return os.path.relpath(file.path, root.path).replace(os.sep, "/")


def _walk(directory: Directory, depth: int) -> Iterator[tuple[File, int]]:
    for name in layout.list_names(directory):
        if not name.isprintable() or not name.isascii() or depth > _MAX_DEPTH:
            raise journal_error("discovery", "unsafe_name", path=directory.path)
        info = disk.entry_stat(directory, name)
        if info is None:
            raise journal_error("changed_view", "source_changed", path=directory.child(name))
        if stat.S_ISDIR(info.st_mode):
            with closing(disk.open_directory(name, within=directory)) as child:
                yield from _walk(child, depth + 1)
        elif disk.is_single_file(info):
            with closing(disk.open_file(directory, name)) as file:
                yield file, info.st_size
        else:
            raise journal_error("discovery", "unsafe_file", path=directory.child(name))


def _build_catalog(files: dict[str, Entry], *, synced: bool, filesystem: str) -> dict[str, Any]:
    return {
        "version": 1,
        "files": {path: {"bytes": item.size, "sha256": item.sha256} for path, item in files.items()},
        "durability": "synced_copy" if synced else "development_copy",
        "filesystem": filesystem,
        "semantic_validation": "required",
        "source_rpo": "catalog_history_only",
        "sync_order": ["files", "directories_inside_out", "staged_root", "rename", "parents"],
        "files_synced": len(files) if synced else 0,
    }


def decode_catalog(data: bytes) -> tuple[dict[str, Entry], CompanionEntry | None]:
    """Parse a backup catalog. Return its entries, keyed by relative path, and that of its companion."""
    try:
        content: Any = json.loads(data)
    except ValueError, RecursionError:
        raise journal_error("argument", "invalid_catalog", "json") from None
    keys = _build_catalog({}, synced=False, filesystem="").keys()
    if not isinstance(content, dict) or content.keys() != keys or content["version"] != 1:
        raise journal_error("argument", "invalid_catalog", "keys")
    files = content["files"]
    if not isinstance(files, dict):
        raise journal_error("argument", "invalid_catalog", "files")
    entries = {path: _parse_entry(path, item) for path, item in files.items()}
    return entries, _parse_companion(content["source_rpo"])


def _parse_companion(recovery_point: Any) -> CompanionEntry | None:
    match recovery_point:
        case {"database": {"sha256": str(digest), "mode": int() | None as mode}} if 0 <= (mode or 0) <= 0o777:
            return CompanionEntry(sha256=digest, mode=mode)
        case {"database": _}:
            raise journal_error("argument", "invalid_catalog", "database")
    return None


def _parse_entry(path: str, item: Any) -> Entry:
    if not isinstance(item, dict) or item.keys() != {"bytes", "sha256"}:
        raise journal_error("argument", "invalid_catalog", path)
    size, digest = item["bytes"], item["sha256"]
    if type(size) is not int or size < 0 or not isinstance(digest, str) or len(digest) != 64:
        raise journal_error("argument", "invalid_catalog", path)
    return Entry(size=size, sha256=digest)


def _check_catalog(files: dict[str, Entry], path: str) -> CompanionEntry | None:
    """Check a catalog file's type and size, compare its entries with ``files`` and return its companion's."""
    with (
        disk.wrap_os_errors(path),
        closing(disk.open_path(os.path.dirname(path))) as parent,
        closing(disk.open_file(parent, os.path.basename(path))) as file,
    ):
        info = os.fstat(file.fd)
        if not disk.is_single_file(info):
            raise journal_error("argument", "invalid_catalog", "not a regular file")
        if info.st_size > MAX_CATALOG_BYTES:
            raise journal_error("resource_limit", "catalog_budget", info.st_size)
        catalog, companion = decode_catalog(disk.read_exactly(file.fd, 0, MAX_CATALOG_BYTES + 1))
    if files != catalog:
        mismatch = min(name for name in files.keys() | catalog.keys() if files.get(name) != catalog.get(name))
        raise journal_error("physical_corruption", "archive_checksum_mismatch", mismatch, path=path)
    return companion


def _copy_tree(
    source: Directory,
    parent: Directory,
    destination: str,
    files: dict[str, Entry],
    pinned: dict[str, File],
    *,
    synced: bool,
    inherit_user: bool,
    progress: Callable[[int, int], None] | None,
) -> None:
    name = os.path.basename(destination)
    stage_name = f".{name}.tay-copy-{secrets.token_hex(12)}"
    total = sum(item.size for item in files.values())
    copied = 0
    # Copy CURRENT last so that a partial copy cannot be opened as a store.
    order = [path for path in files if path != layout.CURRENT] + [layout.CURRENT]
    with (
        closing(disk.mkdir(parent, stage_name, "copy.mkdir", inherit_user=inherit_user)) as stage,
        ExitStack() as locks,
    ):
        for path in order:
            with nullcontext(pinned[path]) if pinned else closing(_open_below(source, path)) as file:
                _copy_file(file, stage, path, files[path], synced=synced)
            copied += files[path].size
            if path == layout.LOCK:
                lock = locks.enter_context(closing(disk.open_file(stage, layout.LOCK)))
                platform_files.lock(lock.fd, wait=False)
            if progress is not None:
                progress(copied, total)
        if synced:
            _sync_directories(stage)
        try:
            disk.rename_new(parent, stage_name, name, "copy.rename", opened=(stage, lock))
        except FileExistsError as error:
            raise journal_error("argument", "destination_exists", path=destination) from error
        if synced:
            disk.fsync_dir(parent, "copy.parent.fsync_dir")
            disk.fsync_ancestors(parent.path, "copy.ancestor.fsync_dir")


def _open_below(root: Directory, path: str) -> File:
    *folders, name = path.split("/")
    with _descend(root, folders) as directory:
        return disk.open_file(directory, name)


def _copy_file(source_file: File, stage: Directory, path: str, expected: Entry, *, synced: bool) -> None:
    *folders, name = path.split("/")
    with (
        _descend(stage, folders, create=True) as target,
        closing(disk.create(target, name, "copy.file.create")) as target_file,
    ):
        digest, position = hashlib.sha256(), 0
        for chunk in disk.read_chunks(source_file, expected.size):
            disk.write(target_file, position, chunk, "copy.file.write")
            digest.update(chunk)
            position += len(chunk)
        if (position, digest.hexdigest()) != (expected.size, expected.sha256):
            raise journal_error("changed_view", "source_changed", path=source_file.path)
        if synced:
            disk.fsync(target_file, "copy.file.fsync")


@contextmanager
def _descend(directory: Directory, folders: list[str], *, create: bool = False) -> Iterator[Directory]:
    with ExitStack() as stack:
        for folder in folders:
            if create and disk.entry_stat(directory, folder) is None:
                directory = disk.mkdir(directory, folder, "copy.mkdir")
            else:
                directory = disk.open_directory(folder, within=directory)
            stack.callback(directory.close)
        yield directory


def _open_parent(path: str) -> Directory:
    with disk.wrap_os_errors(os.path.dirname(path)):
        return disk.open_path(os.path.dirname(path))


def _sync_directories(directory: Directory) -> None:
    for name in layout.list_names(directory):
        info = disk.entry_stat(directory, name)
        if info is not None and stat.S_ISDIR(info.st_mode):
            with closing(disk.open_directory(name, within=directory)) as child:
                _sync_directories(child)
    disk.fsync_dir(directory, "copy.fsync_dir")
