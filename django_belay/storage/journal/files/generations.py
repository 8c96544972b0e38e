"""Find a store's current generation from its STORE-V2, CURRENT and MANIFEST files."""

import errno
import hashlib
import os
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from typing import Final

from django_belay.exceptions import CorruptRecord
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.limits import MAX_MANIFEST_BYTES
from django_belay.storage.journal.format.manifest import Manifest, decode_manifest
from django_belay.storage.journal.format.metadata import (
    CURRENT_BYTES,
    MARKER_BYTES,
    Current,
    check_version,
    decode_current,
    decode_marker,
    encode_marker,
)

from . import disk, layout
from .disk import Directory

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
    manifest: Manifest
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
    with disk.wrap_os_errors(root.child(layout.MARKER)):
        store_id = decode_marker(marker_bytes)
    with disk.wrap_os_errors(root.child(layout.CURRENT)):
        current = decode_current(current_bytes)
        _check_id("store_id_mismatch", store_id, current.store_id)
    with ExitStack() as on_error:

        def open_directory(name: str, within: Directory) -> Directory:
            with disk.wrap_os_errors(within.child(name)):
                return on_error.enter_context(closing(disk.open_directory(name, within=within)))

        epochs = open_directory(layout.EPOCHS, root)
        epoch = open_directory(layout.epoch_name(current.epoch_id), epochs)
        manifest = _read_manifest(epoch, current)
        segments = open_directory(layout.SEGMENTS, epoch)
        on_error.pop_all()
    return Generation(
        store_id=store_id,
        current=current,
        current_bytes=current_bytes,
        manifest=manifest,
        epochs=epochs,
        epoch=epoch,
        segments=segments,
    )


def recheck_generation(root: Directory, generation: Generation) -> None:
    """Raise JournalError if STORE-V2, CURRENT or the generation's directories have been replaced."""
    found = read_metadata(root, layout.MARKER), read_metadata(root, layout.CURRENT)
    if found != (encode_marker(generation.store_id), generation.current_bytes):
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
    with disk.wrap_os_errors(path), closing(file):
        info = os.fstat(file.fd)
        if disk.is_single_file(info) and LIMITS[name] < info.st_size <= MAX_MANIFEST_BYTES:
            check_version(disk.read_exactly(file.fd, 0, info.st_size))
        if not disk.is_single_file(info) or not 0 < info.st_size <= LIMITS[name]:
            raise journal_error("physical_corruption", "metadata_missing_or_invalid", info.st_size)
        data = disk.read_exactly(file.fd, 0, info.st_size + 1)
        if len(data) != info.st_size:
            raise journal_error("io", "changed_file_or_short_read", info.st_size, len(data))
        return data


def _read_manifest(epoch: Directory, current: Current) -> Manifest:
    with disk.wrap_os_errors(epoch.child(layout.MANIFEST)):
        try:
            layout.check_epoch(epoch)
        except CorruptRecord:
            # A newer manifest explains the unexpected files, such as the RECOVERY index of Tay 2.
            with suppress(CorruptRecord):
                decode_manifest(read_metadata(epoch, layout.MANIFEST))
            raise
        data = read_metadata(epoch, layout.MANIFEST)
        manifest = decode_manifest(data)
        _check_id("store_id_mismatch", current.store_id, manifest.store_id)
        _check_id("epoch_mismatch", current.epoch_id, manifest.epoch_id)
        if hashlib.sha256(data).digest() != current.manifest_sha256:
            raise journal_error("physical_corruption", "manifest_digest")
    return manifest


def _check_id(code: str, expected: bytes, actual: bytes) -> None:
    if actual != expected:
        raise journal_error("physical_corruption", code, expected.hex(), actual.hex())
