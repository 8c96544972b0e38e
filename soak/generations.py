"""Keep the history that compactions delete, so that the soak test can audit it."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple


class _Generation(NamedTuple):
    pointer: bytes
    #: Each open file and its size. After a power failure, the next owner appends to the last segment.
    files: dict[Path, tuple[BinaryIO, int]]


class Archive:
    """Holds the files of each of a store's generations open, so that they can be read after they are deleted.

    They are copied only at the end, because writing them during the test would delay the site's commits.
    """

    def __init__(self, store: Path, directory: Path) -> None:
        self.compactions = 0
        self._store = store
        self._directory = directory
        self._pointer = b""
        self._files: dict[Path, BinaryIO] = {}
        self._saved: list[_Generation] = []

    def poll(self) -> None:
        """Follow the store. Call this at least once per segment."""
        pointer = (self._store / "CURRENT").read_bytes()
        if self._files and pointer != self._pointer:
            self.compactions += 1
            self.save()
        self._pointer = pointer
        epoch = self._store / "epochs" / f"e-{pointer[24:40].hex()}"
        with suppress(FileNotFoundError):  # A compaction has just finished.
            for path in (self._store / "STORE-V2", epoch / "MANIFEST", *sorted(epoch.glob("segments/*.tay"))):
                if path not in self._files:
                    self._files[path] = path.open("rb")

    def save(self) -> None:
        """Keep the generation that was last polled, as it is now. No process may be writing to it."""
        files = {path: (file, os.fstat(file.fileno()).st_size) for path, file in self._files.items()}
        self._saved.append(_Generation(self._pointer, files))
        self._files.clear()

    def copy_generations(self) -> list[Path]:
        """Write a complete store for each saved generation, and return their directories. Call this once."""
        copies = [self._directory / str(number) for number in range(len(self._saved))]
        for copy, generation in zip(copies, self._saved, strict=True):
            for path, (file, size) in generation.files.items():
                target = copy / path.relative_to(self._store)
                target.parent.mkdir(parents=True, exist_ok=True)
                with file:
                    target.write_bytes(file.read(size))
            (copy / "CURRENT").write_bytes(generation.pointer)
        return copies
