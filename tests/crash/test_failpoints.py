"""Coverage of the journal's failpoints.

Failpoint names are read from the source, so a new write, sync, rename or unlink fails these tests until a
scenario reaches it.
"""

from __future__ import annotations

import ast
import errno
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from django_belay import _platform
from django_belay.exceptions import JournalError
from django_belay.storage.journal import files
from django_belay.storage.journal.files import failpoints
from django_belay.storage.journal.files.backup import CopyOptions, backup, restore
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.replacement import replace_store
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.format.manifest import INFINITY
from tests.unit.journal.history import History

from .failpoints_helpers import read_tree
from .power_cut import Recorder

SYNC = JournalOptions(
    durability="sync", validated_filesystem=True, writer="inline", rotation_target_bytes=2048, reserve_bytes=0
)
COPY_OPTIONS = CopyOptions(durability="sync", validated_filesystem=True)
NAME = re.compile(r"[a-z]+(\.[a-z_]+)+")
WRITE_CALL = re.compile(r"(\bos|files)\.(create|exchange|write|pwrite|writev|fsync|fdatasync|rename|replace|unlink|remove|rmdir|mkdir|makedirs|truncate|ftruncate|link|symlink)\(")  # fmt: skip


def sources() -> list[Path]:
    return sorted(Path(files.__path__[0]).glob("*.py"))


def named_points() -> set[str]:
    """Return the failpoint names and name prefixes that appear in the source."""
    constants = (
        node.value
        for path in sources()
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    return {text for text in constants if NAME.fullmatch(text)}


def cancel_compaction(journal: Journal, now: int) -> None:
    """Cancel a compaction after its candidate is complete, so that every cleanup step runs."""

    def is_complete() -> bool:
        return any(Path(journal.path).glob("epochs/.tay-candidate-*/MANIFEST"))

    with pytest.raises(JournalError):
        compact(journal, now_ms=now, retention=INFINITY, is_cancelled=is_complete)


@pytest.fixture
def reached(tmp_path: Path) -> set[str]:
    """The failpoints reached by creating, writing, compacting, copying and salvaging a store."""
    base = os.path.realpath(tmp_path)
    store, history, recorder = f"{base}/store", History(seed=1), Recorder()
    with failpoints.arm(recorder):
        create_store(store, now_ms=1, retention=INFINITY, durability="sync", validated_filesystem=True)
        with open_journal(store, SYNC) as journal:
            for _ in range(40):
                journal.append([history.draw(journal.state)])
            cancel_compaction(journal, history.now)
            done: list[int] = []

            def throttle(number: int) -> None:
                if not done:
                    done.append(journal.append([history.draw(journal.state)]))

            compact(journal, now_ms=history.now, retention=INFINITY, throttle=throttle)
        backup(store, f"{base}/copy", f"{base}/copy.json", COPY_OPTIONS)
        restore(f"{base}/copy", f"{base}/again", f"{base}/again.json", f"{base}/copy.json", COPY_OPTIONS)
        salvage(store, f"{base}/saved", durability="sync", validated_filesystem=True)
        for can_swap in (True, False):
            with max(Path(store).glob("epochs/e-*/segments/*.tay")).open("ab") as segment:
                segment.write(b"TAY")
            with (
                acquire(store) as ownership,
                patch.object(_platform.files, "CAN_REPLACE_OPEN_FILES", can_swap),
            ):
                replace_store(ownership, before_writing=lambda written_at_ms: None)
    return set(recorder.points)


def test_every_failpoint_is_reached(reached: set[str]) -> None:
    named = named_points()
    assert len(named) > 60
    missed = {name for name in named if not any(p == name or p.startswith(f"{name}.") for p in reached)}
    assert missed == set()


def test_every_reached_failpoint_is_found_in_the_source(reached: set[str]) -> None:
    stems = named_points() | {"append", "rotate"}
    assert {p for p in reached if not any(p == stem or p.startswith(f"{stem}.") for stem in stems)} == set()


def test_disk_writes_are_confined_to_two_modules() -> None:
    """disk.py wraps each system call in a failpoint. Only the writer process calls them directly."""
    modules = {path.name for path in sources() if WRITE_CALL.search(path.read_text())}
    assert modules == {"disk.py", "writer_process.py"}


Operation = Callable[[str], object]
OPERATIONS: dict[str, Operation] = {
    "initialise": lambda b: create_store(f"{b}/new", now_ms=1, retention=INFINITY, durability="write"),
    "backup": lambda b: backup(f"{b}/store", f"{b}/new", f"{b}/new.json", COPY_OPTIONS),
    "restore": lambda b: restore(f"{b}/copy", f"{b}/new", f"{b}/new.json", f"{b}/copy.json", COPY_OPTIONS),
    "salvage": lambda b: salvage(f"{b}/store", f"{b}/new", durability="write"),
}


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO, errno.EROFS, errno.EACCES])
@pytest.mark.parametrize("name", sorted(OPERATIONS))
def test_system_call_error_is_reported_and_leaves_the_source_intact(
    name: str, code: int, tmp_path: Path
) -> None:
    base = os.path.realpath(tmp_path)
    history = History(seed=1)
    create_store(f"{base}/store", now_ms=1, retention=INFINITY, durability="write")
    with open_journal(f"{base}/store", SYNC) as journal:
        for _ in range(15):
            journal.append([history.draw(journal.state)])
    backup(f"{base}/store", f"{base}/copy", f"{base}/copy.json", COPY_OPTIONS)
    original = read_tree(tmp_path)

    def remove_output() -> None:
        for path in set(tmp_path.iterdir()) - original.keys():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    recorder = Recorder()
    with failpoints.arm(recorder):
        OPERATIONS[name](base)
    remove_output()
    assert recorder.points
    for at, point in enumerate(recorder.points):
        with failpoints.arm(Recorder(OSError(code, "injected"), at)), pytest.raises(JournalError) as caught:
            OPERATIONS[name](base)
        assert caught.value.refusal == errno.errorcode[code].lower(), point
        assert caught.value.path, point
        remove_output()
        assert read_tree(tmp_path) == original, point
