"""Helpers that ``test_messages.py`` shares with other test modules."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from soak import reference_codec as codec

from .newer_formats_helpers import DEFINITION, JOB, RUNNING, append, inserted, mutation

KEY = (4242).to_bytes(8) + bytes(8)
SALVAGE = "`belay_journal salvage SOURCE DESTINATION`"
REPLACE = "Run `belay_journal salvage --replace`"


def get_segment(root: Path) -> Path:
    return min(root.rglob("*.tay"))


def write(root: Path, *records: tuple[int, int, bytes]) -> Path:
    """Append records about job 4242, and return their segment."""
    append(str(root), [(kind, schema, payload.replace(JOB, KEY)) for kind, schema, payload in records])
    return get_segment(root)


def flip(path: Path, offset: int) -> Path:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
    return path


def cut(path: Path, size: int) -> Path:
    os.truncate(path, size)
    return path


def touch(path: Path) -> Path:
    path.touch()
    return path


def remove(path: Path) -> Path:
    shutil.rmtree(path)
    return path


@dataclass
class Case:
    """A way to damage a store, which returns the affected path, and the three parts of its message."""

    damage: Callable[[Path], Path]
    found: str
    where: str
    advice: str

    def check(self, message: str, path: Path) -> None:
        assert self.found in message
        assert f" in {path}{self.where}). " in message
        assert self.advice in message


START = " at byte 44, last good sequence 0"
SECOND = f" at byte {44 + len(codec.record(*RUNNING[0][:2], 1, RUNNING[0][2]))}, last good sequence 1"
CASES = {
    "torn write": Case(
        lambda root: cut(write(root, RUNNING[0]), 44 + 30),
        "The file ends in a record's payload, after 30 of at least", START, REPLACE,
    ),
    "flipped bit": Case(
        lambda root: flip(write(root, *RUNNING), 44 + 30), "A record does not match its checksum", START, REPLACE
    ),
    "segment header": Case(
        lambda root: flip(get_segment(root), 10),
        "The segment's header is invalid: it does not match its checksum",
        " at byte 0, last good sequence 0", "The store is damaged.",
    ),
    "wrong revision": Case(
        lambda root: write(root, RUNNING[0], mutation(3, 9, attempt=1, cycle_token=1)),
        "A record names revision 8, but the current revision is 1", f"{SECOND}, job 4242", SALVAGE,
    ),
    "invalid field": Case(
        lambda root: write(root, RUNNING[0], mutation(3, 2, attempt=0, cycle_token=1)),
        "An event of type 3 has missing, unexpected or inconsistent fields", f"{SECOND}, job 4242", SALVAGE,
    ),
    "newer version": Case(
        lambda root: write(root, inserted({**DEFINITION, "definition_version": 2})),
        "newer format: definition.definition_version is 2", f"{START}, job 4242", "the version that wrote it",
    ),
    "budget": Case(
        lambda root: write(root, inserted({**DEFINITION, "args": {"items": [None] * 100_000}})),
        "A value has more elements than", f"{START}, job 4242", "increase max_value_nodes",
    ),
    "manifest": Case(
        lambda root: flip(next(root.rglob("MANIFEST")), 30),
        "The file does not match its checksum", "", "cannot be salvaged without this file",
    ),
    "stray file": Case(
        lambda root: touch(get_segment(root).with_name("notes")),
        "The entry is neither a segment nor", "", "move whatever does not belong",
    ),
    "missing generation": Case(
        lambda root: remove(next(root.glob("epochs/e-*"))), "No such file or directory", "", "restore a backup"
    ),
}  # fmt: skip
