"""The journal owner's maintenance thread: compaction, disk space warnings and ownership checks."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from django_belay.contract.outcome import Failed
from django_belay.contract.state import State
from django_belay.exceptions import JournalError
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.rpc import maintenance
from django_belay.storage.journal.rpc.maintenance import (
    CompactionMetrics,
    Maintenance,
    Policy,
    find_compaction_reason,
    measure,
    recheck,
)
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running
from tests.crash.waiting import wait_until

HOUR = timedelta(hours=1)
RETENTION: dict[State, timedelta | None] = {"succeeded": HOUR}
EAGER = Policy(check_every_s=0.0, min_interval_s=0.0, min_bytes=1, growth=0.0, share=1.0)
BELOW_THRESHOLDS = CompactionMetrics(
    base_bytes=100 * 2**20, tail_bytes=99 * 2**20, sealed=255, jobs=40_000, expired=9_999
)


@pytest.fixture(autouse=True)
def short_check_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "_CHECK_INTERVAL_S", 0.01)


_threads: list[Maintenance] = []


@pytest.fixture(autouse=True)
def _stop_threads() -> Iterator[None]:
    """Stop the maintenance threads even if the test fails."""
    yield
    while _threads:
        _threads.pop().stop()


def make_maintenance(store: JournalStore, clock: SimClock, **options: Any) -> Maintenance:
    options = {
        "retention": INFINITY,
        "policy": EAGER,
        "check_ownership": lambda: None,
        "on_failure": print,
    } | options
    _threads.append(Maintenance(store, clock=clock.now, **options))
    return _threads[-1]


def test_no_compaction_below_the_thresholds() -> None:
    assert find_compaction_reason(Policy(), BELOW_THRESHOLDS) is None


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"tail_bytes": 100 * 2**20}, "bytes were written"),
        ({"base_bytes": 0, "tail_bytes": 64 * 2**20}, "bytes were written"),
        ({"sealed": 256}, "segments sealed since the last compaction is 256"),
        ({"expired": 10_000}, "past their retention"),
    ],
)
def test_each_threshold_triggers_compaction(change: dict[str, int], message: str) -> None:
    reason = find_compaction_reason(Policy(), replace(BELOW_THRESHOLDS, **change))
    assert reason is not None
    assert message in reason


def test_small_store_is_not_compacted() -> None:
    small = CompactionMetrics(base_bytes=0, tail_bytes=64 * 2**20 - 1, sealed=0, jobs=100, expired=100)
    assert find_compaction_reason(Policy(), small) is None


def test_metrics_count_pruned_jobs_past_retention(journal_store: JournalStore, clock: SimClock) -> None:
    store = journal_store
    jobs = add_running(store, clock, 30)
    for job in jobs[:20]:
        ack_job(store, clock, job)
    clock.advance(HOUR)
    store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now())
    metrics = measure(store)
    assert (metrics.jobs, metrics.expired, metrics.base_bytes, metrics.sealed) == (30, 20, 0, 0)
    assert metrics.tail_bytes > 0


def test_store_is_compacted_above_a_threshold(
    journal_store: JournalStore, clock: SimClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "django_belay.journal")
    generation, _ = journal_store.durable_sequence()
    [job_id] = add(journal_store, clock)
    thread = make_maintenance(journal_store, clock)
    thread.start()
    wait_until(lambda: journal_store.durable_sequence()[0] != generation)
    wait_until(lambda: "Compacted the journal" in caplog.text)
    thread.stop()
    assert journal_store.get_job(job_id).state == "ready"
    assert "(records kept: 1," in caplog.text
    assert "bytes were written since the last compaction" in caplog.text


def test_each_state_is_compacted_after_its_own_retention(
    journal_store: JournalStore, clock: SimClock
) -> None:
    succeeded, failed = add_running(journal_store, clock, 2)
    ack_job(journal_store, clock, succeeded)
    ack_job(journal_store, clock, failed, Failed(error={}))
    clock.advance(HOUR)
    journal_store.prune_jobs(RetentionPolicy({**RETENTION, "failed": None}), now=clock.now())
    assert make_maintenance(journal_store, clock).compact("test").expired_jobs == 1
    assert journal_store.get_job(failed.id).state == "failed"
    assert journal_store.journal.recovered.manifest.terminal_retention == INFINITY


def test_minimum_interval_continues_under_the_next_owner(journal_store, clock, own_journal) -> None:
    make_maintenance(journal_store, clock).compact("test")
    journal_store.close()
    clock.advance(timedelta(seconds=600))
    with closing(own_journal()) as store:
        thread = make_maintenance(store, clock, policy=replace(EAGER, min_interval_s=600.0))
        thread.start()
        wait_until(lambda: store.journal.generation)
        thread.stop()


def test_no_compaction_before_the_minimum_interval(journal_store: JournalStore, clock: SimClock) -> None:
    make_maintenance(journal_store, clock).compact("test")
    add(journal_store, clock)
    generation, _ = journal_store.durable_sequence()
    checks: list[int] = []
    thread = make_maintenance(
        journal_store,
        clock,
        policy=replace(EAGER, min_interval_s=600.0),
        check_ownership=lambda: checks.append(1),
    )
    thread.start()
    wait_until(lambda: len(checks) > 20)
    thread.stop()
    assert journal_store.durable_sequence()[0] == generation


def test_failed_compaction_is_logged_and_retried(
    journal_store: JournalStore,
    clock: SimClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "django_belay.journal")
    failures: list[BaseException] = []
    monkeypatch.setattr(maintenance, "free_bytes", lambda journal: 1_000)
    thread = make_maintenance(journal_store, clock, on_failure=failures.append)
    add(journal_store, clock)
    thread.start()
    wait_until(lambda: "no data was changed" in caplog.text)
    assert failures == []
    assert "Not enough disk space" in caplog.text
    monkeypatch.setattr(maintenance, "free_bytes", lambda journal: 10**12)
    wait_until(lambda: "(records kept: 1," in caplog.text)
    thread.stop()


def test_stop_cancels_a_running_compaction(journal_store: JournalStore, clock: SimClock) -> None:
    store = journal_store
    add(store, clock, 2000)
    generation, _ = store.durable_sequence()
    thread = make_maintenance(store, clock, policy=replace(EAGER, share=0.01))
    thread.start()
    wait_until(store.journal.compaction_lock.locked)
    thread.stop()
    assert not store.journal.compaction_lock.locked()
    assert store.durable_sequence()[0] == generation
    assert len(add(store, clock)) == 1


def test_lost_store_is_reported_once(journal_store: JournalStore, clock: SimClock, tmp_path: Path) -> None:
    failures: list[BaseException] = []
    thread = make_maintenance(
        journal_store,
        clock,
        check_ownership=lambda: recheck(journal_store.journal),
        on_failure=failures.append,
    )
    os.rename(tmp_path / "store", tmp_path / "elsewhere")
    thread.start()
    wait_until(lambda: failures != [])
    thread.stop()
    [failure] = failures
    assert isinstance(failure, JournalError)
    assert failure.refusal == "path_or_extent_changed"


def test_low_disk_space_and_recovery_are_logged(
    journal_store: JournalStore,
    clock: SimClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "django_belay.journal")
    free_bytes = 5
    checks = 0

    def free(journal: object) -> int:
        nonlocal checks
        checks += 1
        return free_bytes

    monkeypatch.setattr(maintenance, "free_bytes", free)
    thread = make_maintenance(journal_store, clock, policy=Policy(enabled=False))
    thread.start()
    wait_until(lambda: checks > 5)
    assert caplog.text.count("low on disk space: 5 bytes are free") == 1
    free_bytes = 10**12
    wait_until(lambda: "has enough disk space again" in caplog.text)
    thread.stop()
