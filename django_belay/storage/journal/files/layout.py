"""File names and directory structure of a store."""

import os
import re
import secrets
import stat
from itertools import islice
from typing import Final

from django_belay._platform import files
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.limits import MAX_U64
from django_belay.storage.journal.format.segment import HEADER_BYTES, parse_segment_name
from django_belay.storage.journal.format.validators import ZERO_ID

from .disk import Directory, entry_stat, is_single_file

LOCK: Final = ".tay-owner.lock"
MARKER: Final = "STORE-V2"
CURRENT: Final = "CURRENT"
EPOCHS: Final = "epochs"
SEGMENTS: Final = "segments"
MANIFEST: Final = "MANIFEST"
LEGACY_MARKER: Final = "STORE"
MAX_ENTRIES: Final = 100_000

CANDIDATE_PATTERN: Final = re.compile(r"\.tay-candidate-[0-9a-f]{32}\.tmp")
_STAGE: Final = re.compile(rb"\.tay-new-([0-9]{20})-[0-9a-f]{32}\.tmp")
_STAGE_PREFIXES: Final = (b".tay-new-", b".tay-store-")


def generate_id() -> bytes:
    """Return a random, nonzero 16-byte ID."""
    while (random_id := secrets.token_bytes(16)) == ZERO_ID:
        continue
    return random_id


def epoch_name(epoch_id: bytes) -> str:
    """Return the directory name of a generation."""
    return f"e-{epoch_id.hex()}"


def stage_name(prefix: str) -> str:
    """Return a random temporary name for a file or directory that is not yet published."""
    return f".tay-{prefix}-{secrets.token_hex(16)}.tmp"


def candidate_name() -> str:
    """Return a temporary directory name for writing a generation."""
    return stage_name("candidate")


def is_within(inner: str, outer: str) -> bool:
    """Return whether the absolute path ``inner`` is ``outer`` or lies below it."""
    inner, outer = os.path.normcase(inner), os.path.normcase(outer)
    return inner == outer or inner.startswith(outer.rstrip(os.sep) + os.sep)


def find_enclosing_store(path: str) -> str | None:
    """Return the root of the store that contains an absolute path, or None."""
    while path != os.path.dirname(path):
        path = os.path.dirname(path)
        if is_store(path):
            return path
    return None


def is_store(path: str) -> bool:
    """Return whether a directory looks like the root of a store, without validating it."""
    return os.path.lexists(os.path.join(path, MARKER)) and os.path.isdir(os.path.join(path, EPOCHS))


def list_names(directory: Directory) -> list[str]:
    """Return the sorted names in a directory. Raise JournalError if there are too many."""
    with files.scandir(directory.fd) as entries:
        names = [entry.name for entry in islice(entries, MAX_ENTRIES + 1)]
    if len(names) > MAX_ENTRIES:
        raise journal_error("resource_limit", "directory_entries", MAX_ENTRIES, path=directory.path)
    return sorted(names)


def check_root(root: Directory) -> list[str]:
    """Validate the entries of a store's root directory and return their names."""
    names = list_names(root)
    info = {name: entry_stat(root, name) for name in names}
    is_v2 = bool(info.keys() & {MARKER, CURRENT, EPOCHS})
    if LEGACY_MARKER in info and not is_v2:
        raise journal_error("unsupported_semantics", "store_v1_unsupported", path=root.path)
    if SEGMENTS in info:
        raise journal_error("discovery", "v2_root_has_v1_segments", path=root.path)
    if not is_v2:
        raise journal_error("initialization_required", "initialization_required", path=root.path)
    if not _is_directory(info.get(EPOCHS)):
        raise journal_error("discovery", "epochs_missing", path=root.path)
    for name in (MARKER, CURRENT):
        if not is_single_file(info.get(name)):
            raise journal_error("discovery", "authority_metadata_missing", path=root.child(name))
    modes = {name: entry.st_mode for name, entry in info.items() if entry is not None}
    for name, mode in modes.items():
        if not (stat.S_ISDIR(mode) or stat.S_ISREG(mode)):
            raise journal_error("discovery", "unsupported_root_entry", path=root.child(name))
    for name, mode in modes.items():
        if stat.S_ISDIR(mode) and name != EPOCHS:
            raise journal_error("discovery", "unexpected_root_directory", path=root.child(name))
    return names


def check_epoch(epoch: Directory) -> None:
    """Check that a generation's directory contains only a regular MANIFEST file and ``segments``."""
    with files.scandir(epoch.fd) as entries:
        names = {entry.name for entry in islice(entries, 3)}
    is_valid = names == {MANIFEST, SEGMENTS} and is_single_file(entry_stat(epoch, MANIFEST))
    if not (is_valid and _is_directory(entry_stat(epoch, SEGMENTS))):
        raise journal_error("discovery", "unexpected_epoch_topology", path=epoch.path)


def list_segments(segments: Directory, *, contiguous: bool = True) -> list[tuple[int, str, int]]:
    """Return (ID, name, size) for each segment in order. Reject gaps in the IDs if ``contiguous``."""
    listing: list[tuple[int, str, int]] = []
    for name in list_names(segments):
        info = entry_stat(segments, name)
        if info is None:
            raise journal_error("changed_view", "path_or_extent_changed", path=segments.child(name))
        segment_id = _classify(segments, name, info)
        if segment_id is not None:
            listing.append((segment_id, name, info.st_size))
    listing.sort()
    for number, (segment_id, _, _) in enumerate(listing, start=1):
        if contiguous and segment_id != number:
            raise journal_error("discovery", "noncontiguous_ids", number, segment_id, path=segments.path)
    return listing


def _classify(segments: Directory, name: str, info: os.stat_result) -> int | None:
    """Return a segment file's ID, or None for a valid temporary file. Reject any other entry."""
    path = segments.child(name)
    raw = os.fsencode(name)
    try:
        raw.decode()
    except UnicodeDecodeError:
        raise journal_error("discovery", "invalid_name_encoding", path=segments.path) from None
    regular, folder = stat.S_ISREG(info.st_mode), stat.S_ISDIR(info.st_mode)
    if not (regular or folder):
        raise journal_error("discovery", "unsupported_entry_type", path=path)
    if regular and info.st_nlink != 1:
        raise journal_error("discovery", "hard_link", path=path)
    if raw.startswith(_STAGE_PREFIXES):
        if not (regular and _is_stage(raw, info.st_size)):
            raise journal_error("discovery", "invalid_staging_file", path=path)
        return None
    segment_id = parse_segment_name(name)
    if regular and segment_id is not None:
        if info.st_size == 0:
            raise journal_error("discovery", "zero_byte_segment", path=path)
        return segment_id
    if b".tay" in raw.lower():
        raise journal_error("discovery", "malformed_segment_name", path=path)
    reason = "unexpected_directory" if folder else "unexpected_epoch_segment_entry"
    raise journal_error("discovery", reason, path=path)


def _is_stage(raw: bytes, size: int) -> bool:
    match = _STAGE.fullmatch(raw)
    return match is not None and 1 <= int(match[1]) <= MAX_U64 and size <= HEADER_BYTES


def _is_directory(info: os.stat_result | None) -> bool:
    return info is not None and stat.S_ISDIR(info.st_mode)
