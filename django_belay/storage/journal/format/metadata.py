"""The STORE-V2 marker file, which identifies a store, and CURRENT, which points to its live generation.

STORE-V2, 28 bytes: ``TAY2`` 01 00 00 00, store ID (16), CRC32C of the first 24 bytes.

CURRENT, 76 bytes: ``TAYC`` 01 00 00 00, store ID (16), epoch ID (16), SHA-256 of the whole
MANIFEST (32), CRC32C of the first 72 bytes.
"""

import struct
from dataclasses import dataclass
from typing import Final

from crc32c import crc32c

from .errors import journal_error
from .validators import ZERO_ID, is_id

MARKER: Final = struct.Struct(">4sB3s16sI")
CURRENT: Final = struct.Struct(">4sB3s16s16s32sI")
MARKER_BYTES: Final = 28
CURRENT_BYTES: Final = 76
_CRC: Final = struct.Struct(">I")
_FORMAT_CODES: Final = {b"TAY2": "marker_format", b"TAYC": "current_format", b"TAYM": "manifest_format"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Current:
    """The contents of the CURRENT file, which points to the store's live generation."""

    store_id: bytes
    epoch_id: bytes
    manifest_sha256: bytes


def encode_marker(store_id: bytes) -> bytes:
    """Encode the contents of the STORE-V2 file."""
    if not is_id(store_id):
        raise journal_error("argument", "store_id")
    return append_crc(b"TAY2\x01\x00\x00\x00" + store_id)


def decode_marker(data: bytes | memoryview) -> bytes:
    """Decode the STORE-V2 file and return the store ID."""
    check_file(data, b"TAY2", MARKER_BYTES, MARKER_BYTES)
    *_, store_id, _ = MARKER.unpack(data)
    if store_id == ZERO_ID:
        raise journal_error("physical_corruption", "store_id")
    return bytes(store_id)


def encode_current(current: Current) -> bytes:
    if not (is_id(current.store_id) and is_id(current.epoch_id) and len(current.manifest_sha256) == 32):
        raise journal_error("argument", "current_fields")
    return append_crc(b"TAYC\x01\x00\x00\x00" + current.store_id + current.epoch_id + current.manifest_sha256)


def decode_current(data: bytes | memoryview) -> Current:
    check_file(data, b"TAYC", CURRENT_BYTES, CURRENT_BYTES)
    *_, store_id, epoch_id, digest, _ = CURRENT.unpack(data)
    if ZERO_ID in (store_id, epoch_id):
        raise journal_error("physical_corruption", "current_fields")
    return Current(store_id=store_id, epoch_id=epoch_id, manifest_sha256=digest)


def append_crc(body: bytes) -> bytes:
    """Return ``body`` followed by its CRC32C checksum."""
    return body + _CRC.pack(crc32c(body))


def has_valid_crc(data: bytes | memoryview) -> bool:
    return append_crc(bytes(data[:-4])) == data


def check_version(data: bytes | memoryview) -> None:
    """Reject a metadata file of any length that has a higher version and a valid checksum."""
    code = _FORMAT_CODES.get(bytes(data[:4]))
    if code is not None and len(data) > 8 and data[4] > 1 and has_valid_crc(data):
        raise journal_error("unsupported_physical", code, f"version {data[4]}")


def check_file(data: bytes | memoryview, magic: bytes, min_bytes: int, max_bytes: int) -> None:
    """Validate the version, size, checksum and first eight bytes of a metadata file."""
    check_version(data)
    if not min_bytes <= len(data) <= max_bytes:
        raise journal_error("physical_corruption", "metadata_length", len(data))
    if not has_valid_crc(data):
        raise journal_error("physical_corruption", "metadata_checksum")
    if data[:8] != magic + b"\x01\x00\x00\x00":
        raise journal_error("physical_corruption", _FORMAT_CODES[magic])
