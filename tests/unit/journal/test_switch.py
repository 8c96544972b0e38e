"""Test switching to a new generation at the end of a compaction."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from django_belay.storage.journal.files import base, compaction
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import INFINITY, Retention

from .compaction_agrees_helpers import finished_job
from .compaction_helpers import RowHistory, reread
from .helpers import catch_code
from .history import History, dump_state

OPTIONS = JournalOptions(durability="write", writer="inline", rotation_target_bytes=4096, reserve_bytes=0)
HOUR = 3_600_000 + 10
ONE_HOUR = Retention(unit="hours", amount=1)
EXPIRED = {bytes([number]) * 16 for number in range(1, 41)}


def add_expired(journal: Journal) -> Any:
    """Add the jobs in ``EXPIRED``, and return a pruner that lets a compaction remove only those."""
    for job_id in EXPIRED:
        journal.append(finished_job(job_id, journal.state.next_order))
    return SimpleNamespace(
        find_pruned=lambda job_id: 10**6 + job_id[0] if job_id in EXPIRED else None,
        forget=lambda job_id: None,
    )


@pytest.fixture
def journal(tmp_path: Path) -> Journal:
    path = os.path.join(os.path.realpath(tmp_path), "store")
    create_store(path, now_ms=1, retention=INFINITY, durability="write")
    return open_journal(path, OPTIONS)


@pytest.mark.parametrize("kind", ["core", "extended"])
def test_writes_continue_while_expired_jobs_are_dropped(
    journal: Journal, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Drop one entry at a time and append a record between entries."""
    monkeypatch.setattr(compaction, "SLICE_S", 0.0)
    history, rows = History(seed=7), RowHistory(7)
    iterations = 0

    def throttle(done: int) -> None:
        nonlocal iterations
        journal.append([history.draw(journal.state)] if kind == "core" else rows.draw(journal.state))
        iterations += journal.has_old_generation

    for _ in range(100):
        throttle(0)
    report = compact(journal, now_ms=HOUR, retention=ONE_HOUR, pruner=add_expired(journal), throttle=throttle)
    assert report.expired_jobs == 40
    assert not EXPIRED & journal.state.jobs.keys()
    assert len(os.listdir(f"{journal.path}/epochs")) == 1
    assert iterations > 40
    last = dump_state(journal.state)
    journal.close()
    assert reread(journal.path) == last


def test_writes_are_not_paused_for_hashing_or_dropping_jobs(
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
    pruner = add_expired(journal)
    watch(pruner, "forget")
    compact(journal, now_ms=HOUR, retention=ONE_HOUR, pruner=pruner)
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
    report = compact(journal, now_ms=1, retention=INFINITY, is_cancelled=lambda: journal.has_old_generation)
    assert not report.reclaimed
    journal.append([history.draw(journal.state)])
    last = dump_state(journal.state)
    assert catch_code(compact, journal, now_ms=1, retention=INFINITY) == "compaction_not_admitted"
    journal.close()
    with open_journal(journal.path, OPTIONS) as reopened:
        assert dump_state(reopened.state) == last
        assert len(os.listdir(f"{journal.path}/epochs")) == 1
        compact(reopened, now_ms=1, retention=INFINITY)
