"""Create a store by writing STORE-V2, an empty generation and CURRENT, in that order."""

import hashlib
import os
import re
from collections.abc import Callable
from contextlib import closing
from typing import Final

from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.manifest import Manifest, Retention, encode_manifest
from django_belay.storage.journal.format.metadata import Current, encode_current, encode_marker
from django_belay.storage.journal.format.segment import segment_name

from . import disk, layout
from .disk import Directory
from .filesystem import Durability, check_store_path
from .ownership import Ownership, create_lock
from .recovery import recover

# The temporary files of an interrupted `init`, which do not count as the contents of a directory.
_LEFTOVER: Final = re.compile(r"\.tay-(?:v2-marker|current)-[0-9a-f]{32}\.tmp")
#: Given a store's ``epochs`` and ``segments`` directories, writes and syncs the segments and returns the manifest.
WriteSegments = Callable[[Directory, Directory], Manifest]


def create_store(
    path: str,
    *,
    now_ms: int,
    retention: Retention,
    use_empty: bool = False,
    durability: Durability = "sync",
    validated_filesystem: bool = False,
    store_id: bytes | None = None,
) -> bytes:
    """Create a store, verify that it can be read, and return its ID.

    Args:
        now_ms: The timestamp to record in the first manifest.
        retention: The retention period to record in the first manifest.
        use_empty: Accept an existing empty directory. By default, the path must not exist.

    Raises:
        JournalError: With the code ``already_initialized`` if any part of a store exists. A partly
            created store is never completed, so delete its directory and try again.
    """
    path = os.path.abspath(path)
    store_id = store_id or layout.generate_id()
    manifest = Manifest(
        base_segments=(), captured_at=now_ms, epoch_id=layout.generate_id(), source_epoch_id=None,
        source_frontier=0, source_segments=(), store_id=store_id, tail_first_sequence=1,
        tail_segment_id=1, terminal_retention=retention.rounded,
    )  # fmt: skip

    def write_segment(_epochs: Directory, segments: Directory) -> Manifest:
        disk.write_new(segments, segment_name(1), manifest.encode_tail_header(), "init.segment")
        return manifest

    check_store_path(path, durability, validated=validated_filesystem)
    with (
        disk.wrap_os_errors(path),
        create_lock(make_root(path, use_empty=use_empty), "init.lock") as ownership,
    ):
        fill_store(ownership, store_id, write_segment, "init.store")
        recover(ownership).close()
    return store_id


def fill_store(ownership: Ownership, store_id: bytes, write_segments: WriteSegments, point: str) -> None:
    """Write and sync the files of a new store in its locked, empty directory."""
    root = ownership.root
    disk.fsync_dir(root, f"{point}.root.fsync_dir")
    disk.fsync(ownership.lock, f"{point}.lock.fsync")
    disk.fsync_dir(root, f"{point}.lock.fsync_dir")
    ownership.check_noreplace()
    stage = layout.stage_name("v2-marker")
    disk.write_new(root, stage, encode_marker(store_id), f"{point}.marker")
    disk.rename_new(root, stage, layout.MARKER, f"{point}.marker.rename")
    disk.fsync_dir(root, f"{point}.marker.fsync_dir")
    current = _add_first_generation(root, write_segments, f"{point}.generation")
    publish_current(root, current, point=f"{point}.current", replacing=False)


def _add_first_generation(root: Directory, write_segments: WriteSegments, point: str) -> Current:
    """Create the ``epochs`` directory with one generation, and return the contents for CURRENT."""
    name = layout.candidate_name()
    with (
        closing(_make_synced(root, layout.EPOCHS, f"{point}.epochs")) as epochs,
        closing(_make_synced(epochs, name, f"{point}.candidate")) as candidate,
        closing(_make_synced(candidate, layout.SEGMENTS, f"{point}.segments")) as segments,
    ):
        manifest = write_segments(epochs, segments)
        encoded = encode_manifest(manifest)
        disk.write_new(candidate, layout.MANIFEST, encoded, f"{point}.manifest")
        layout.check_epoch(candidate)
        disk.fsync_dir(segments, f"{point}.segments.fsync_dir")
        disk.fsync_dir(candidate, f"{point}.fsync_dir")
        disk.rename_new(
            epochs,
            name,
            layout.epoch_name(manifest.epoch_id),
            f"{point}.rename",
            opened=(candidate, segments),
        )
        disk.fsync_dir(epochs, f"{point}.fsync_epochs")
    digest = hashlib.sha256(encoded).digest()
    return Current(store_id=manifest.store_id, epoch_id=manifest.epoch_id, manifest_sha256=digest)


def publish_current(root: Directory, current: Current, *, point: str, replacing: bool) -> None:
    """Write CURRENT atomically through a temporary file, sync it, and check that it was not replaced."""
    stage = layout.stage_name("current")
    with closing(disk.create(root, stage, f"{point}.create")) as file:
        disk.write(file, 0, encode_current(current), f"{point}.write")
        disk.fsync(file, f"{point}.fsync")
        rename = disk.replace if replacing else disk.rename_new
        rename(root, stage, layout.CURRENT, f"{point}.rename")
        disk.fsync_dir(root, f"{point}.fsync_dir")
        if not disk.is_same_entry(root, layout.CURRENT, file.fd):
            raise journal_error("changed_view", "authority_changed", path=root.child(layout.CURRENT))


def make_root(path: str, *, use_empty: bool) -> Directory:
    """Create and open a store's directory, including missing parents, or open an existing empty one."""
    parent_path, name = os.path.split(path)
    with closing(_open_or_create(parent_path)) as parent:
        if disk.entry_stat(parent, name) is None:
            return _make_synced(parent, name, "init.root")
        root = disk.open_directory(name, within=parent)
    try:
        names = [name for name in layout.list_names(root) if not _LEFTOVER.fullmatch(name)]
        if not use_empty or any(name != layout.LOCK for name in names):
            raise journal_error("argument", "already_initialized", path=root.path)
    except BaseException:
        root.close()
        raise
    return root


def _open_or_create(path: str) -> Directory:
    try:
        return disk.open_path(path)
    except FileNotFoundError:
        parent_path, name = os.path.split(path)
    with closing(_open_or_create(parent_path)) as parent:
        return _make_synced(parent, name, "init.root")


def _make_synced(parent: Directory, name: str, point: str) -> Directory:
    directory = disk.mkdir(parent, name, f"{point}.mkdir")
    disk.fsync_dir(parent, f"{point}.parent.fsync_dir")
    return directory
