"""Replace a store whose last write was interrupted with a salvaged copy, keeping the original.

The copy is verified and then swapped with the original in one system call. After a crash at any point, the
store's path therefore holds one or the other. The copy keeps the store's ID, because it has every confirmed
write, so running clients treat it like any takeover. Its new generation makes the owner rebuild the index.

Windows cannot swap directories. There, the copy's generation moves into the store, and ``CURRENT`` is replaced.
"""

import os
import re
import secrets
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Final

from crc32c import crc32c

from django_belay._platform import files
from django_belay.exceptions import CorruptRecord, JournalError
from django_belay.storage.journal.format.errors import with_location
from django_belay.storage.journal.format.record import (
    CRC,
    MAGIC,
    PREFIX,
    DecodedRecord,
    IncompleteRecord,
    decode_record,
)
from django_belay.storage.journal.format.record import HEADER_BYTES as RECORD_HEADER_BYTES
from django_belay.storage.journal.format.segment import FOOTER_BYTES, FOOTER_MAGIC, HEADER_BYTES, HEADER_MAGIC

from . import disk, layout
from .creation import publish_current
from .disk import Directory
from .generations import Generation, open_generation
from .inspection import inspect
from .ownership import Ownership
from .recovery import Progress, ReadBudgets
from .salvage import read_prefix, scan_segment, write_store

SECTOR_BYTES: Final = 512
_OTHER_DAMAGE: Final = (
    "This is not an interrupted last write, so nothing was changed. Restore a backup, or copy the records "
    "before the damage with `belay_journal salvage SOURCE DESTINATION`."
)


def replace_store(
    ownership: Ownership,
    budgets: ReadBudgets | None = None,
    *,
    before_writing: Callable[[int], None],
    progress: Progress | None = None,
) -> tuple[str, int] | None:
    """Return the original's new path and the number of bytes dropped, or ``None`` if the files are intact.

    Intact files are not replayed, because the owner does that when it opens the store.

    Args:
        before_writing: Called with the time of the interrupted write in milliseconds.

    Raises:
        JournalError: The store has other damage, or the copy can't be written. The store is unchanged.
    """
    ownership.recheck()  # The lock may belong to a store that has just been replaced.
    try:
        _check_files(ownership.root, progress)
    except CorruptRecord as error:
        if error.kind not in ("incomplete_tail", "physical_corruption") or error.offset is None:
            raise
    else:
        return None
    path = ownership.root.path
    stage = f"{path}.salvage.new"
    with ExitStack() as cleanup:
        with read_prefix(ownership, budgets, progress) as prefix:
            fault = prefix.fault
            assert fault is not None
            if not _is_last_write(prefix.generation, fault):
                raise with_location(fault, advice=_OTHER_DAMAGE)
            before_writing(os.stat(str(fault.path)).st_mtime_ns // 1_000_000)
            shutil.rmtree(stage, ignore_errors=True)  # Left by an interrupted replacement. Never an original.
            cleanup.callback(shutil.rmtree, stage, ignore_errors=True)
            write_store(prefix, stage, prefix.generation.store_id, progress)
        shutil.copymode(path, stage)
        inspect(stage, budgets, progress=progress)
        if files.CAN_REPLACE_OPEN_FILES:
            return _swap(ownership.root, stage), prefix.bytes_behind
        kept = _keep_copy(ownership.root, stage)
        _adopt_generation(ownership.root, stage)
        shutil.rmtree(prefix.generation.epoch.path, ignore_errors=True)
        return kept, prefix.bytes_behind


def _check_files(root: Directory, progress: Progress | None) -> None:
    """Validate the layout, framing and checksums of a store, without decoding its records."""
    layout.check_root(root)
    with closing(open_generation(root)) as generation:
        last = max(len(layout.list_segments(generation.segments)), generation.manifest.tail_segment_id)
        records = 0
        for segment_id in range(1, last + 1):
            records += sum(1 for _ in scan_segment(generation, segment_id, is_last=segment_id == last))
            if progress is not None:
                progress(records, segment_id, last)


def _is_last_write(generation: Generation, fault: JournalError) -> bool:
    segment_id, name, size = layout.list_segments(generation.segments)[-1]
    offset = fault.offset
    if fault.path != generation.segments.child(name) or offset is None:
        return False
    if offset == 0 and segment_id == generation.manifest.tail_segment_id:
        return False  # This header was synced before the generation was published.
    with closing(disk.open_file(generation.segments, name)) as file:
        return is_interrupted_write(disk.read_exactly(file.fd, offset, size - offset), offset)


def _swap(root: Directory, stage: str) -> str:
    """Give the copy the name for the original first, so that the original never has a temporary name."""
    folder, name = os.path.split(root.path)
    kept = _name_original(name)
    with closing(disk.open_path(folder)) as parent:
        disk.rename_new(parent, os.path.basename(stage), kept, "replace.rename")
        try:
            disk.fsync_dir(parent, "replace.rename.fsync_dir")
            disk.exchange(parent, kept, name, "replace.exchange")
        except OSError:
            if disk.is_same_entry(parent, name, root.fd):  # The swap did not happen.
                shutil.rmtree(parent.child(kept), ignore_errors=True)
            raise
        disk.fsync_dir(parent, "replace.exchange.fsync_dir")
        return parent.child(kept)


def _name_original(name: str) -> str:
    return f"{name}.damaged-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{secrets.token_hex(2)}"


def _keep_copy(root: Directory, stage: str) -> str:
    """Copy the original store, and return the copy's path. Until it is complete, it is inside ``stage``."""
    folder, name = os.path.split(root.path)
    copy, kept = os.path.join(stage, name), _name_original(name)
    shutil.copytree(root.path, copy, copy_function=_copy_synced)
    with closing(disk.open_path(folder)) as parent:
        disk.rename_new(parent, os.path.relpath(copy, folder), kept, "replace.original.rename")
        return parent.child(kept)


def _copy_synced(source: str, target: str) -> None:
    with open(shutil.copy(source, target), "r+b") as file:
        disk.fsync(disk.File(fd=file.fileno(), path=target), "replace.original.fsync")


def _adopt_generation(root: Directory, stage: str) -> None:
    """Move the generation of the store at ``stage`` into ``root``, and make it the current one."""
    with closing(disk.open_path(stage)) as copy, closing(open_generation(copy)) as generation:
        current = generation.current
    epoch = os.path.join(layout.EPOCHS, layout.epoch_name(current.epoch_id))
    old, new = (os.path.join(os.path.basename(store), epoch) for store in (stage, root.path))
    with closing(disk.open_path(os.path.dirname(stage))) as parent:
        disk.rename_new(parent, old, new, "replace.generation.rename")
    with closing(disk.open_directory(layout.EPOCHS, within=root)) as epochs:
        disk.fsync_dir(epochs, "replace.generation.fsync_dir")
    publish_current(root, current, point="replace.current", replacing=True)


def is_interrupted_write(data: bytes, offset: int) -> bool:
    """Return whether ``data``, a segment's bytes from its first fault at ``offset``, is an interrupted write.

    An interrupted write leaves the start of a structure. The rest is cut off, or reads as zeros because the
    file's size reached the disk before its data. Sectors can reach the disk in any order.

    Damage that is followed by an intact record or a footer doesn't count. The format doesn't mark where a
    batch begins, so such records may have been confirmed.
    """
    written = data[: _find_unwritten(data, offset)]
    if offset == 0:
        return _is_partial_block(data, written, HEADER_MAGIC, HEADER_BYTES)
    if _is_partial_block(data, written, FOOTER_MAGIC, FOOTER_BYTES):
        return True
    starts = (match.start() for match in re.finditer(MAGIC, data))
    has_record = any(isinstance(_decode(data, start), DecodedRecord) for start in starts)
    return (
        _is_partial_record(written) and not has_record and not data[-FOOTER_BYTES:].startswith(FOOTER_MAGIC)
    )


def _find_unwritten(data: bytes, offset: int) -> int:
    """Return the start of the first sector that is all zeros, or else of the trailing zeros."""
    end = len(data.rstrip(b"\0"))
    for start in range(-(offset % SECTOR_BYTES), end, SECTOR_BYTES):
        if not any(data[max(start, 0) : start + SECTOR_BYTES]):
            return max(start, 0)
    return end


def _is_partial_block(data: bytes, written: bytes, magic: bytes, size: int) -> bool:
    """Return whether ``data`` is part of a header or footer, which is synced before anything follows it."""
    return len(data) <= size and len(written) < size and magic.startswith(written[: len(magic)])


def _is_partial_record(written: bytes) -> bool:
    record = _decode(written, 0)
    if not isinstance(record, IncompleteRecord):
        return False
    if record.stage != "checksum":
        return True
    # A whole record with a damaged payload also gets here, if its checksum happens to end in a zero.
    end = len(written) + record.missing_bytes - CRC.size
    checksum = crc32c(written[: PREFIX.size] + written[RECORD_HEADER_BYTES:end])
    return CRC.pack(checksum).startswith(written[end:])


def _decode(data: bytes, start: int) -> DecodedRecord | IncompleteRecord | None:
    try:
        return decode_record(memoryview(data)[start:])
    except JournalError:
        return None
