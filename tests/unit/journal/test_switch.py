"""The switch to a new generation: what is done while records are refused, and what comes after."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from django_belay.storage.journal.files import base, compaction
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.state.store_state import StoreState

from .assertions import reason
from .history import History, view
from .test_compaction import Rows, reread, without_members

OPTIONS = JournalOptions(durability="write", writer="inline", rotation_target_bytes=4096, reserve_bytes=0)


@pytest.fixture
def journal(tmp_path: Path) -> Journal:
    path = os.path.join(os.path.realpath(tmp_path), "store")
    create_store(path, now_ms=1, retention=INFINITY, durability="write")
    return open_journal(path, OPTIONS)


@pytest.mark.parametrize("kind", ["core", "extended"])
def test_work_goes_on_while_the_state_learns_the_new_places(
    journal: Journal, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One entry at a time here, and something happens to others between any two."""
    monkeypatch.setattr(compaction, "SLICE_S", 0.0)
    history, rows = History(seed=7), Rows(7)
    turns = 0

    def work() -> None:
        journal.append([history.draw(journal.state)] if kind == "core" else rows.draw(journal.state))

    def pace(done: int) -> None:
        nonlocal turns
        work()
        if journal.recovered.reader.has_old_generations:
            turns += 1
            if turns % 20 == 0:
                view(journal.state)  # reads every job back, from where it is known to be

    for _ in range(200):
        work()
    for _ in range(3):
        compact(journal, now_ms=1, retention=INFINITY, throttle=pace)
        assert not journal.recovered.reader.has_old_generations
        assert len(os.listdir(f"{journal.path}/epochs")) == 1
        last = view(journal.state)
    assert turns > 100
    journal.close()
    assert without_members(reread(journal.path)) == without_members(last)


def test_nothing_that_grows_with_the_store_is_done_while_records_are_refused(
    journal: Journal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "_TICK_NS", 0)
    seen: dict[str, list[bool]] = {}

    def watch(owner: Any, name: str) -> None:
        real: Callable[..., Any] = getattr(owner, name)
        seen[name] = []

        def watched(*args: Any, **named: Any) -> Any:
            seen[name].append(journal.accepts_writes)
            return real(*args, **named)

        monkeypatch.setattr(owner, name, watched)

    history = History(seed=3)
    for _ in range(200):
        journal.append([history.draw(journal.state)])
    watch(compaction, "sha256_of")
    watch(StoreState, "move_job")
    watch(StoreState, "move_result")
    compact(journal, now_ms=1, retention=INFINITY)
    assert {name: (bool(calls), all(calls)) for name, calls in seen.items()} == dict.fromkeys(
        seen, (True, True)
    )
    journal.close()


def test_compaction_that_is_cancelled_after_its_switch_leaves_the_rest_to_the_next_opening(
    journal: Journal,
) -> None:
    history = History(seed=5)
    for _ in range(100):
        journal.append([history.draw(journal.state)])
    reader = journal.recovered.reader
    report = compact(journal, now_ms=1, retention=INFINITY, is_cancelled=lambda: reader.has_old_generations)
    assert not report.reclaimed
    journal.append([history.draw(journal.state)])
    last = view(journal.state)
    assert reason(compact, journal, now_ms=1, retention=INFINITY) == "compaction_not_admitted"
    journal.close()
    with open_journal(journal.path, OPTIONS) as again:
        assert without_members(view(again.state)) == without_members(last)
        assert len(os.listdir(f"{journal.path}/epochs")) == 1
        compact(again, now_ms=1, retention=INFINITY)
