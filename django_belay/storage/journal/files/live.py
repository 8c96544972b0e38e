"""Open a consistent set of a store's files while another process writes to it.

Files are only appended to, and an open file stays readable after a compaction deletes it. The current
generation up to its last complete record is therefore a valid store that has every confirmed write.
"""

import os
from collections import deque
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from typing import Final

from django_belay._platform import files
from django_belay.exceptions import JournalError
from django_belay.storage.journal.format.errors import journal_error, with_location
from django_belay.storage.journal.format.segment import segment_name

from . import disk, layout
from .disk import Directory, File
from .generations import open_generation, recheck_generation

_RETRIES: Final = 20


@dataclass(frozen=True, slots=True)
class LiveFiles:
    """A store's open files, with the sizes that they had at one moment. The last one is the active segment."""

    sizes: dict[File, int]
    last_id: int
    store_id: bytes

    def measure(self) -> dict[File, int]:
        """Return the number of bytes to copy from each file. This reads the whole of the last one."""
        last = next(reversed(self.sizes))
        scan = disk.scan(last, self.sizes[last], self.last_id, self.store_id, is_last=True)
        try:
            deque(scan, maxlen=0)
        except JournalError as error:
            if error.kind != "incomplete_tail" or scan.header is None:
                raise with_location(error, path=last.path) from None
            return {**self.sizes, last: scan.position}
        return self.sizes


def open_live_files(root: Directory, stack: ExitStack) -> LiveFiles:
    """Open the files without reading their records. ``stack`` closes them."""
    for _ in range(_RETRIES):
        with suppress(JournalError, FileNotFoundError):  # A rotation or compaction changed a directory.
            return _open_files(root, stack)
    return _open_files(root, stack)


def _open_files(root: Directory, stack: ExitStack) -> LiveFiles:
    with closing(open_generation(root)) as generation, ExitStack() as opened:
        last_id = max(len(layout.list_segments(generation.segments)), generation.manifest.tail_segment_id)
        names = [(root, name) for name in (layout.LOCK, layout.MARKER, layout.CURRENT)]
        names += [(generation.epoch, layout.MANIFEST)]
        names += [(generation.segments, segment_name(number)) for number in range(1, last_id + 1)]
        pinned = [opened.enter_context(closing(disk.open_file(*name))) for name in names]
        if not all(disk.is_single_file(os.fstat(file.fd)) for file in pinned):
            raise journal_error("discovery", "unsafe_file", path=root.path)
        recheck_generation(root, generation)
        sizes, last = {file: os.fstat(file.fd).st_size for file in pinned}, pinned[-1]
        files.lock(last.fd)  # Wait for the end of a batch. See writer_process.append().
        sizes[last] = os.fstat(last.fd).st_size
        files.unlock(last.fd)
        stack.push(opened.pop_all())
    return LiveFiles(sizes, last_id, generation.store_id)
