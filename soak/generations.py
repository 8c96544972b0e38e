"""Keep the history that compactions delete, so that the soak test can audit it."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO


class Archive:
    """Holds the files of a store's current generation open, and copies them once it has been replaced.

    Attributes:
        copies: A complete store for each saved generation.
    """

    def __init__(self, store: Path, directory: Path) -> None:
        self.copies: list[Path] = []
        self.compactions = 0
        self._store = store
        self._directory = directory
        self._pointer = b""
        self._files: dict[Path, BinaryIO] = {}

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
        """Copy the generation that was last polled. No process may be writing to it."""
        copy = self._directory / str(len(self.copies))
        for path, file in self._files.items():
            target = copy / path.relative_to(self._store)
            target.parent.mkdir(parents=True, exist_ok=True)
            with file, target.open("wb") as output:
                shutil.copyfileobj(file, output)
        (copy / "CURRENT").write_bytes(self._pointer)
        self.copies.append(copy)
        self._files.clear()
