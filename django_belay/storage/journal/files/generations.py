"""Find a store's current generation from its STORE-V2, CURRENT and MANIFEST files."""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, TypeVar

from django_belay.exceptions import CorruptRecord, JournalError
from django_belay.storage.journal.format.errors import journal_error, with_location
from django_belay.storage.journal.format.limits import MAX_MANIFEST_BYTES
from django_belay.storage.journal.format.manifest import Manifest, decode_manifest
from django_belay.storage.journal.format.metadata import (
    CURRENT_BYTES,
    MARKER_BYTES,
    Current,
    check_version,
    decode_current,
    decode_marker,
)

from . import disk, layout
from .disk import Directory

T = TypeVar("T")
LIMITS: Final = {
    layout.MARKER: MARKER_BYTES,
    layout.CURRENT: CURRENT_BYTES,
    layout.MANIFEST: MAX_MANIFEST_BYTES,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Generation:
    """The metadata and open directories of the generation that CURRENT points to."""

    store_id: bytes
    current: Current
    current_bytes: bytes
    marker_bytes: bytes
    manifest: Manifest
    manifest_bytes: bytes
    epochs: Directory
    epoch: Directory
    segments: Directory

    def close(self) -> None:
        for directory in (self.segments, self.epoch, self.epochs):
            directory.close()


def open_generation(root: Directory) -> Generation:
    """Open the current generation, checking that STORE-V2, CURRENT and MANIFEST are consistent."""
    marker_bytes = read_metadata(root, layout.MARKER)
    current_bytes = read_metadata(root, layout.CURRENT)
    store_id = _decode(decode_marker, marker_bytes, root.child(layout.MARKER))
    current = _decode(decode_current, current_bytes, root.child(layout.CURRENT))
    if current.store_id != store_id:
        raise journal_error("physical_corruption", "store_id_mismatch", path=root.child(layout.CURRENT))
    epochs = _open(layout.EPOCHS, root)
    try:
        epoch = _open(layout.epoch_name(current.epoch_id), epochs)
        try:
            return _read_epoch(epochs, epoch, current, current_bytes, marker_bytes)
        except BaseException:
            epoch.close()
            raise
    except BaseException:
        epochs.close()
        raise


def recheck_generation(root: Directory, generation: Generation) -> None:
    """Raise JournalError if STORE-V2, CURRENT or the generation's directories have been replaced."""
    if (read_metadata(root, layout.MARKER), read_metadata(root, layout.CURRENT)) != (
        generation.marker_bytes,
        generation.current_bytes,
    ):
        raise journal_error("changed_view", "authority_changed", path=root.path)
    name = layout.epoch_name(generation.current.epoch_id)
    unchanged = (
        disk.is_same_entry(root, layout.EPOCHS, generation.epochs.fd)
        and disk.is_same_entry(generation.epochs, name, generation.epoch.fd)
        and disk.is_same_entry(generation.epoch, layout.SEGMENTS, generation.segments.fd)
    )
    if not unchanged:
        raise journal_error("changed_view", "path_or_extent_changed", path=generation.epoch.path)


def read_metadata(directory: Directory, name: str) -> bytes:
    """Check the type and size of a metadata file, then return its contents."""
    path = directory.child(name)
    try:
        file = disk.open_file(directory, name)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ELOOP, errno.EISDIR, errno.ENXIO):
            raise disk.io_error(error, path) from error
        raise journal_error("physical_corruption", "metadata_missing_or_invalid", path=path) from error
    try:
        info = os.fstat(file.fd)
        if disk.is_single_file(info) and LIMITS[name] < info.st_size <= MAX_MANIFEST_BYTES:
            _decode(check_version, disk.read_exactly(file.fd, 0, info.st_size), path)
        if not disk.is_single_file(info) or not 0 < info.st_size <= LIMITS[name]:
            raise journal_error("physical_corruption", "metadata_missing_or_invalid", info.st_size, path=path)
        data = disk.read_exactly(file.fd, 0, info.st_size + 1)
        if len(data) != info.st_size:
            raise journal_error("io", "changed_file_or_short_read", path=path)
        return data
    except OSError as error:
        raise disk.io_error(error, path) from error
    finally:
        file.close()


def _read_epoch(
    epochs: Directory, epoch: Directory, current: Current, current_bytes: bytes, marker_bytes: bytes
) -> Generation:
    path = epoch.child(layout.MANIFEST)
    try:
        layout.check_epoch(epoch)
    except CorruptRecord:
        # A newer manifest explains the unexpected files, such as the RECOVERY index of Tay 2.
        with suppress(CorruptRecord):
            _decode(decode_manifest, read_metadata(epoch, layout.MANIFEST), path)
        raise
    manifest_bytes = read_metadata(epoch, layout.MANIFEST)
    manifest = _decode(decode_manifest, manifest_bytes, path)
    if manifest.store_id != current.store_id:
        raise journal_error("physical_corruption", "store_id_mismatch", path=path)
    if manifest.epoch_id != current.epoch_id:
        raise journal_error("physical_corruption", "epoch_mismatch", path=path)
    if hashlib.sha256(manifest_bytes).digest() != current.manifest_sha256:
        raise journal_error("physical_corruption", "manifest_digest", path=path)
    return Generation(
        store_id=current.store_id,
        current=current,
        current_bytes=current_bytes,
        marker_bytes=marker_bytes,
        manifest=manifest,
        manifest_bytes=manifest_bytes,
        epochs=epochs,
        epoch=epoch,
        segments=_open(layout.SEGMENTS, epoch),
    )


def _decode(decode: Callable[[bytes], T], data: bytes, path: str) -> T:
    try:
        return decode(data)
    except JournalError as error:
        raise with_location(error, path=path) from None


def _open(name: str, within: Directory) -> Directory:
    try:
        return disk.open_directory(name, within=within)
    except OSError as error:
        raise disk.io_error(error, within.child(name)) from error
