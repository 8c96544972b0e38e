"""Check the durability and free space of the file system that holds a store."""

import os
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Final, Literal, TypeAlias

from django_belay._platform import files
from django_belay.exceptions import JournalFull
from django_belay.storage.journal.format.errors import journal_error

from . import disk, layout
from .disk import Directory

Durability: TypeAlias = Literal["sync", "write"]
KNOWN_GOOD: Final = frozenset({"ext4", "xfs", "btrfs"})
VOLATILE: Final = frozenset({"tmpfs", "ramfs"})
TEMP_DIRECTORIES: Final = ("/tmp", "/var/tmp")  # noqa: S108  # Rejected because the system may clear them.
#: New work must leave this much free. Work in progress may use three quarters of it.
RESERVE_BYTES: Final = 67_108_864
# Other programs also use the disk, so the free space is only cached briefly.
_CACHE_TTL_S: Final = 0.01


def get_filesystem_type(directory: Directory) -> str:
    """Return the type of the directory's file system, or "unknown"."""
    if not sys.platform.startswith("linux"):
        return "unknown"
    device = os.fstat(directory.fd).st_dev
    device_id = f"{os.major(device)}:{os.minor(device)}"
    by_device = by_path = "unknown"
    longest = ""
    for line in os.fsdecode(Path("/proc/self/mountinfo").read_bytes()).splitlines():
        fields = line.split(" ")
        mount, kind = fields[4].rstrip("/"), fields[fields.index("-") + 1]
        if fields[2] == device_id:
            by_device = kind
        if layout.is_within(directory.path, mount) and len(mount) >= len(longest):
            longest, by_path = mount, kind
    return by_device if by_device != "unknown" else by_path


def check_durable(directory: Directory, durability: Durability, *, validated: bool) -> None:
    """Reject "sync" durability on in-memory file systems and in locations not known to be durable."""
    if durability != "sync":
        return
    kind = get_filesystem_type(directory)
    if kind in VOLATILE:
        raise journal_error("argument", "filesystem_not_durable", kind, path=directory.path)
    if any(layout.is_within(directory.path, temp) for temp in TEMP_DIRECTORIES):
        kind = f"{kind} in a temporary directory"
    if kind not in KNOWN_GOOD and not validated:
        raise journal_error("argument", "filesystem_not_validated", kind, path=directory.path)


def check_store_path(path: str, durability: Durability, *, validated: bool) -> None:
    """Check that a store with the given durability can be created at ``path``, without creating anything.

    Reject a path inside another store, because that store would become unreadable.
    """
    if (other := layout.find_enclosing_store(path)) is not None:
        raise journal_error("argument", "overlapping_paths", f"inside the store {other}", path=path)
    parent = path
    while not os.path.isdir(parent) and parent != os.path.dirname(parent):
        parent = os.path.dirname(parent)
    with disk.wrap_os_errors(parent), closing(disk.open_path(parent)) as directory:
        check_durable(Directory(fd=directory.fd, path=path), durability, validated=validated)


class DiskSpace:
    """A free space tracker that rejects a batch in advance instead of letting a full disk truncate it.

    Call ``take()`` before an immediate write. For a deferred write, call ``reserve()`` first and
    ``mark_written()`` afterward, since the file system does not count queued bytes. Only one thread at a
    time may call each of those two methods.
    """

    def __init__(self, directory: Directory, reserve_bytes: int = RESERVE_BYTES) -> None:
        self._directory = directory
        self._min_free = reserve_bytes
        self._available = 0
        self._refreshed_at = float("-inf")
        self._written = 0
        self.mark = 0

    @property
    def reserved(self) -> int:
        """The number of bytes reserved but not yet written."""
        return self.mark - self._written

    def reserve(self, size: int, *, is_new_work: bool) -> None:
        """Reserve ``size`` bytes for a later write, or raise JournalFull."""
        self.take(size, is_new_work=is_new_work)
        self.mark += size

    def cancel_reservation(self, size: int) -> None:
        """Cancel the most recent reservation."""
        self.mark -= size

    def mark_written(self, mark: int) -> None:
        """Record that all bytes reserved up to ``mark`` have been written."""
        self._written = mark
        self.refresh()

    def take(self, size: int, *, is_new_work: bool = True) -> None:
        """Count ``size`` bytes as used, or raise JournalFull if too little free space would remain."""
        min_free = self._min_free if is_new_work else self._min_free // 4
        if self._available < size + min_free or time.monotonic() - self._refreshed_at > _CACHE_TTL_S:
            self.refresh()
        if self._available < size + min_free:
            raise JournalFull(
                f"Not enough disk space in {self._directory.path} to write {size:,} bytes and keep "
                f"{min_free:,} bytes free. Nothing was written. Free some space and try again.",
                refusal="insufficient_space",
                kind="resource_limit",
                path=self._directory.path,
            )
        self._available -= size

    def refresh(self) -> None:
        """Read the free space from the file system."""
        self._refreshed_at = time.monotonic()
        self._available = files.free_bytes(self._directory.fd) - self.reserved
