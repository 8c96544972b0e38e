"""Damage real stores, and check that each message says what was found, where, and what to do."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from django.core.management import CommandError

from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.format.event_v1 import Cancelled
from django_belay.storage.journal.format.extension import MAX_BODY_BYTES, encode_body

from .command_helpers import init, run
from .helpers import catch_error
from .messages_helpers import (
    CASES,
    KEY,
)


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
