"""Opening a store for writing validates it under the lock, and neither repairs nor imports anything."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from django_belay.storage.journal.files import layout
from django_belay.storage.journal.files.backup import CopyOptions, backup
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.files.journal import JournalOptions, activate, open_journal
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.recovery import ReadBudgets, recover
from django_belay.storage.journal.format.limits import ValueLimits
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import add
from tests.behaviour.workbench import Workbench
from tests.unit.journal.helpers import catch_code, catch_error

OPTIONS = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
MODULE = "tests.app.not_imported"


@pytest.fixture
def root(own_journal: Callable[[], JournalStore], clock: SimClock, tmp_path: Path) -> Path:
    """A closed store with three jobs."""
    with closing(own_journal()) as store:
        for _ in range(3):
            add(store, clock)
    return tmp_path / "store"


def corrupt_last_record(root: Path) -> None:
    [segment] = root.rglob("*.tay")
    data = bytearray(segment.read_bytes())
    data[-1] ^= 1
    segment.write_bytes(data)


def test_torn_tail_is_rejected_and_not_truncated(root: Path) -> None:
    [segment] = root.rglob("*.tay")
    torn = segment.read_bytes()[:-1]
    segment.write_bytes(torn)
    assert catch_code(open_journal, str(root), OPTIONS) == "incomplete_record"
    assert [file.read_bytes() for file in root.rglob("*.tay")] == [torn]


def test_inspected_backup_is_validated_again(root: Path, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    backup(str(root), str(copy), str(tmp_path / "copy.json"), CopyOptions(durability="write"))
    assert inspect(str(copy)).records == 3
    corrupt_last_record(copy)
    assert catch_code(open_journal, str(copy), OPTIONS) == "record_checksum"


def test_larger_budget_does_not_hide_corruption(root: Path) -> None:
    corrupt_last_record(root)
    small, large = (replace(OPTIONS, budgets=ReadBudgets(values=ValueLimits(nodes=n))) for n in (1, 200_000))
    assert catch_error(open_journal, str(root), small).kind == "resource_limit"
    assert catch_code(open_journal, str(root), large) == "record_checksum"


def test_activation_requires_the_lock_held_during_recovery(root: Path) -> None:
    with acquire(str(root)) as ownership, closing(recover(ownership)) as recovered:
        assert catch_code(acquire, str(root)) == "store_busy"
        (root / layout.LOCK).unlink()
        (root / layout.LOCK).touch()
        assert catch_code(activate, ownership, recovered, OPTIONS) == "path_or_extent_changed"


def test_stored_kind_is_never_imported(own_journal: Callable[[], JournalStore], clock: SimClock) -> None:
    with closing(own_journal()) as store:
        Workbench(store, clock).add(f"{MODULE}.run")
    with closing(own_journal()) as store:
        job = Workbench(store, clock).run()
    assert (job.kind, job.state, job.attempt) == (f"{MODULE}.run", "ready", 0)
    assert MODULE not in sys.modules
