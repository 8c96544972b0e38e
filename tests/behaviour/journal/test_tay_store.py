"""Serve a store with the records that Tay writes: random job IDs, results and schedules.

The records are generated here. Tay itself is not run.
"""

from __future__ import annotations

import json
from collections import Counter
from datetime import timedelta
from pathlib import Path

import pytest

from django_belay.contract.outcome import Retried
from django_belay.contract.state import TERMINAL
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import JobFilter, Storage
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.format.event_v1 import Inserted
from django_belay.storage.journal.format.event_v2 import ScheduleCancelled
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.rpc import maintenance
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.store.timestamps import floor_ms
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, claim
from tests.crash.waiting import wait_until
from tests.unit.journal.history import History, definition

from .owners import serve

HOUR = timedelta(hours=1)
ALWAYS_COMPACT = maintenance.Policy(check_every_s=0.0, min_interval_s=0.0, min_bytes=1, growth=0.0, share=1.0)

pytestmark = pytest.mark.parametrize("profile", ["belay", "strict"])


def open_files(path: Path) -> Journal:
    return open_journal(
        str(path / "store"), JournalOptions(durability="write", writer="inline", lock_wait_s=5.0)
    )


@pytest.fixture
def path(tmp_path: Path, clock: SimClock) -> Path:
    history = History(seed=1, now=floor_ms(clock.now() - HOUR))
    JournalDirectory(tmp_path).create_store(now_ms=history.now, retention=INFINITY, durability="write")
    with open_files(tmp_path) as journal:
        for _ in range(400):
            journal.append([history.draw(journal.state)])
        # One random ID in 2,048 has the same form as an ID that this package allocates.
        lookalike = Inserted(
            job_id=bytes.fromhex("001f" + "a7" * 14),
            at=history.now,
            definition=definition(),
            eligible_at=history.now,
            availability_order=journal.state.next_order,
        )
        journal.append([lookalike])
    return tmp_path


def get_schedules(journal: Journal) -> dict[str, object]:
    return {
        name: (
            item.revision,
            item.definition,
            item.registered_at,
            item.next_at,
            item.last_at,
            item.cancelled_at,
        )
        for name, item in journal.state.schedules.items()
    }


def get_outcomes(store: Storage) -> dict[int, tuple[str, bytes | None]]:
    return {job.id: (job.state, job.result) for job in store.list_jobs(JobFilter(), limit=999)}


def test_jobs_run_and_schedules_are_preserved(
    path: Path, clock: SimClock, monkeypatch: pytest.MonkeyPatch, profile: str
) -> None:
    monkeypatch.setattr(maintenance, "_CHECK_INTERVAL_S", 0.01)
    with open_files(path) as journal:
        schedules, results = get_schedules(journal), len(journal.state.results)
        stored = Counter(journal.state.find_job(key).state for key in journal.state.jobs)
    assert len(stored) == 7  # Every Store-v2 state.
    assert results

    with serve(path, clock, profile=profile) as store:
        found = get_outcomes(store)
        assert Counter(state for state, _ in found.values()) == {
            "ready": stored["scheduled"] + stored["available"] + stored["retryable"],
            "running": stored["executing"],
            "succeeded": stored["completed"],
            "failed": stored["discarded"],
            "cancelled": stored["cancelled"],
        }
        values = [json.loads(result) for _, result in found.values() if result is not None]
        assert values == [{"ok": True, "rows": [1, 2, 3]}] * results
        added = add(store, clock, 2)
        clock.advance(HOUR)
        assert (
            len(store.reclaim_expired(now=clock.now(), backoff=lambda attempt: HOUR)) == stored["executing"]
        )
        for _ in range(3):
            clock.advance(HOUR)
            for job in claim(store, clock) + claim(store, clock, queue="mail"):
                retry = Retried(error={"error": "E"}, ready_at=clock.now())
                ack_job(store, clock, job, retry if job.attempt == 1 < job.max_attempts else None)
        outcomes = get_outcomes(store)
        assert outcomes.keys() == {*found, *added}
        assert {state for state, _ in outcomes.values()} == TERMINAL
        assert {outcomes[job_id][0] for job_id, (state, _) in found.items() if state == "ready"} == {
            "succeeded"
        }

    clock.advance(2 * HOUR)
    for retention, expected in ((None, outcomes), (HOUR, {})):
        with serve(path, clock, profile=profile) as store:
            generation, _ = store.durable_sequence()
        with serve(
            path,
            clock,
            profile=profile,
            policy=ALWAYS_COMPACT,
            retention=RetentionPolicy(dict.fromkeys(TERMINAL, retention)),
        ) as store:
            wait_until(lambda old=generation: store.durable_sequence()[0] != old)
        with serve(path, clock, profile=profile) as store:
            assert get_outcomes(store) == expected
        with open_files(path) as journal:
            assert get_schedules(journal) == schedules
            if profile == "strict":
                assert journal.recovered.extension_records == 0


def test_owner_warns_once_about_active_schedules(
    path: Path, clock: SimClock, caplog: pytest.LogCaptureFixture, profile: str
) -> None:
    with serve(path, clock, profile=profile):
        [warning] = [record for record in caplog.records if "Tay schedules" in record.message]
    assert warning.levelname == "WARNING"
    with open_files(path) as journal:
        for name, schedule in list(journal.state.schedules.items()):
            assert (name in warning.message) is (schedule.cancelled_at is None)
            if schedule.cancelled_at is None:
                at = floor_ms(clock.now())
                journal.append(
                    [ScheduleCancelled(at=at, expected_revision=schedule.revision, schedule_id=name)]
                )
    caplog.clear()
    with serve(path, clock, profile=profile):
        assert "Tay schedules" not in caplog.text
