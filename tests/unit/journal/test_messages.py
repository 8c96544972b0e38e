"""Damage real stores, and check that each message says what was found, where, and what to do."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from django.core.management import CommandError

from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.format.event_v1 import Cancelled
from django_belay.storage.journal.format.extension import MAX_BODY_BYTES, encode_body
from soak import reference_codec as codec

from .helpers import catch_error
from .test_command import init, run
from .test_newer_formats import DEFINITION, JOB, RUNNING, append, inserted, mutation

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


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return Path(init(os.path.realpath(tmp_path)))


@pytest.mark.parametrize("name", CASES)
def test_verify_explains_damage(root: Path, name: str) -> None:
    path = CASES[name].damage(root)
    with pytest.raises(CommandError) as caught:
        run("verify", str(root))
    CASES[name].check(str(caught.value), path)


def test_verify_explains_another_owner(root: Path) -> None:
    with acquire(str(root)), pytest.raises(CommandError) as caught:
        run("restore", str(root), f"{root}-copy", f"{root}.json", "--verify", f"{root}-old.json")
    assert f"Another process has locked the store (source_owned in {root}). Stop all" in str(caught.value)


def test_salvage_does_not_advise_salvaging_again(root: Path) -> None:
    CASES["flipped bit"].damage(root)
    output = run("salvage", str(root), f"{root}-new", "--durability", "write")
    assert "The records from this point on were not copied." in output
    assert "--replace" not in output


def test_rejected_write_is_not_reported_as_damage(root: Path) -> None:
    event = Cancelled(job_id=KEY, expected_revision=1, at=5, execution_token=None)
    with open_journal(str(root), JournalOptions(durability="write", writer="inline")) as journal:
        error = catch_error(journal.append, [event])
    assert "does not exist (missing_job, job 4242). Nothing was written." in str(error)
    message = str(catch_error(encode_body, "x" * MAX_BODY_BYTES))
    assert "has 8,388,610 bytes, but a record holds at most 8,388,608" in message
    assert "Nothing was written. Store large data elsewhere" in message
