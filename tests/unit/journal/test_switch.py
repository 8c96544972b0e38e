"""Test switching to a new generation at the end of a compaction."""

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

from .helpers import catch_code
from .history import History, dump_state
from .test_compaction import RowHistory, reread

OPTIONS = JournalOptions(durability="write", writer="inline", rotation_target_bytes=4096, reserve_bytes=0)


@pytest.fixture
def journal(tmp_path: Path) -> Journal:
    path = os.path.join(os.path.realpath(tmp_path), "store")
    create_store(path, now_ms=1, retention=INFINITY, durability="write")
    return open_journal(path, OPTIONS)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["core", "extended"])
def test_writes_continue_during_relocation(
    journal: Journal, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Relocate one entry at a time and append a record between entries."""
    monkeypatch.setattr(compaction, "SLICE_S", 0.0)
    history, rows = History(seed=7), RowHistory(7)
    iterations = 0

    def work() -> None:
        journal.append([history.draw(journal.state)] if kind == "core" else rows.draw(journal.state))

    def throttle(done: int) -> None:
        nonlocal iterations
        work()
        if journal.recovered.reader.has_old_generations:
            iterations += 1
            if iterations % 20 == 0:
                dump_state(journal.state)  # Read every job from its recorded location.

    for _ in range(200):
        work()
    for _ in range(3):
        compact(journal, now_ms=1, retention=INFINITY, throttle=throttle)
        assert not journal.recovered.reader.has_old_generations
        assert len(os.listdir(f"{journal.path}/epochs")) == 1
        last = dump_state(journal.state)
    assert iterations > 100
    journal.close()
    assert reread(journal.path) == last


def test_writes_are_not_paused_for_hashing_or_relocation(
    journal: Journal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "_TICK_NS", 0)
    accepted_writes: dict[str, list[bool]] = {}

    def watch(owner: Any, name: str) -> None:
        real: Callable[..., Any] = getattr(owner, name)
        accepted_writes[name] = []

        def watched(*args: Any, **kwargs: Any) -> Any:
            accepted_writes[name].append(journal.accepts_writes)
            return real(*args, **kwargs)

        monkeypatch.setattr(owner, name, watched)

    history = History(seed=3)
    for _ in range(200):
        journal.append([history.draw(journal.state)])
    watch(compaction, "compute_sha256")
    watch(StoreState, "move_job")
    watch(StoreState, "move_result")
    compact(journal, now_ms=1, retention=INFINITY)
    assert {name: (bool(calls), all(calls)) for name, calls in accepted_writes.items()} == dict.fromkeys(
        accepted_writes, (True, True)
    )
    journal.close()


def test_compaction_cancelled_after_switch_is_finished_on_reopen(
    journal: Journal,
) -> None:
    history = History(seed=5)
    for _ in range(100):
        journal.append([history.draw(journal.state)])
    reader = journal.recovered.reader
    report = compact(journal, now_ms=1, retention=INFINITY, is_cancelled=lambda: reader.has_old_generations)
    assert not report.reclaimed
    journal.append([history.draw(journal.state)])
    last = dump_state(journal.state)
    assert catch_code(compact, journal, now_ms=1, retention=INFINITY) == "compaction_not_admitted"
    journal.close()
    with open_journal(journal.path, OPTIONS) as reopened:
        assert dump_state(reopened.state) == last
        assert len(os.listdir(f"{journal.path}/epochs")) == 1
        compact(reopened, now_ms=1, retention=INFINITY)
