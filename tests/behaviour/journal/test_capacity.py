"""The resource budgets ``max_state_bytes`` and ``max_history_bytes``."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from django_belay.contract.actions import Cancel, Retry
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Failed
from django_belay.engine.supervisor.scheduler import Scheduler
from django_belay.exceptions import JournalFull
from django_belay.problems import rules
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import CronRow, JobFilter, NewStep, Storage
from django_belay.storage.journal.format.segment import HEADER_BYTES
from django_belay.storage.journal.rpc import connection, maintenance
from django_belay.storage.journal.rpc.maintenance import CompactionMetrics, Policy, find_compaction_reason
from django_belay.storage.journal.store.capacity import JOB_BYTES
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running, claim, claim_one, get_states, make_ack
from tests.crash.waiting import wait_until

from .owners import serve

LIMIT = 20_000
INPUT = {"text": "x" * 1000}

each_budget = pytest.mark.parametrize("option", ["max_state_bytes", "max_history_bytes"])
each_job_type = pytest.mark.parametrize(
    ("profile", "priority"), [("strict", 0), ("belay", 0), ("belay", 1)], ids=["strict", "core", "extended"]
)


def fill(store: Storage, clock: SimClock, priority: int = 0) -> list[int]:
    """Insert jobs until one is rejected, and return the IDs of the others."""
    ids: list[int] = []
    for _ in range(50):
        try:
            ids += add(store, clock, input=INPUT, priority=priority)
        except JournalFull:
            return ids
    pytest.fail("No job was rejected.")


def get_usage(store: Storage, clock: SimClock) -> object:
    with pytest.raises(JournalFull, match="Enqueue fewer or smaller jobs") as caught:
        add(store, clock, input={"text": "x" * LIMIT})
    return caught.value.details[0]


def read_store(path: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in (path / "store").rglob("*") if file.is_file()}


@each_budget
@each_job_type
def test_rejection_leaves_the_store_untouched(
    tmp_path: Path, clock: SimClock, option: str, profile: str, priority: int
) -> None:
    with serve(tmp_path, clock, profile=profile, **{option: LIMIT}) as store:
        ids = add(store, clock, input=INPUT, priority=priority)
        before = read_store(tmp_path)
        with pytest.raises(JournalFull, match=f"{option} is 20,000.*increase {option}") as caught:
            add(store, clock, 7, input=INPUT, priority=priority)
        error = caught.value
        assert (error.refusal, error.kind) == (option, "resource_limit")
        assert f"use {error.details[0]:,} bytes" in str(error)
        assert read_store(tmp_path) == before
        ids += add(store, clock, input=INPUT, priority=priority)
        assert [job.id for job in claim(store, clock)] == ids


@each_job_type
def test_state_budget_counts_unfinished_jobs(
    tmp_path: Path, clock: SimClock, profile: str, priority: int
) -> None:
    size = JOB_BYTES + len('{"text":""}{}') + 1000
    with serve(tmp_path, clock, profile=profile, max_state_bytes=3 * size) as store:
        ids = add(store, clock, 3, input=INPUT, priority=priority, max_attempts=1)
        first, second = claim(store, clock, 2)
        assert get_usage(store, clock) == 3 * size
        ack_job(store, clock, first)
        ack_job(store, clock, second, Failed(error={"error": "E"}))
        store.control(Cancel(reason="cancelled"), [ids[2]], now=clock.now())
        assert len(fill(store, clock, priority)) == 3
        store.control(Retry(), [second.id], now=clock.now())
        assert get_usage(store, clock) == 4 * size
    with serve(tmp_path, clock, profile=profile, max_state_bytes=3 * size) as store:
        assert get_usage(store, clock) == 4 * size


@each_budget
@pytest.mark.parametrize("profile", ["belay", "strict"])
def test_store_over_a_lowered_budget_opens_and_drains(
    tmp_path: Path, clock: SimClock, caplog: pytest.LogCaptureFixture, option: str, profile: str
) -> None:
    with serve(tmp_path, clock, profile=profile) as store:
        ids = add(store, clock, 5)
    assert option not in caplog.text
    before = read_store(tmp_path)
    with serve(tmp_path, clock, profile=profile, **{option: 0}) as store:
        assert f"{option} is 0" in caplog.text
        assert fill(store, clock) == []
        assert read_store(tmp_path) == before
        for job in claim(store, clock):
            ack_job(store, clock, job)
        assert get_states(store, ids) == ["succeeded"] * 5
    with serve(tmp_path, clock, profile=profile, **{option: LIMIT}) as store:
        assert fill(store, clock)


@each_budget
def test_accepted_work_continues_over_budget(tmp_path: Path, clock: SimClock, option: str) -> None:
    with serve(tmp_path, clock, **{option: LIMIT}) as store:
        [parent] = add_running(store, clock, unique_key="u", unique_mode="incomplete")
        add(store, clock, 20, input=INPUT, parent_id=parent.id)
        assert fill(store, clock) == []
        assert add(store, clock, unique_key="u", unique_mode="incomplete") == [parent.id]
        assert store.put_step(parent.id, NewStep(name="s", value=b"1"), now=clock.now()).inserted
        follow_up = NewJob(kind="alert", queue="alerts")
        store.ack(make_ack(parent, Failed(error={"error": "E"}), follow_up), now=clock.now())
        assert claim_one(store, clock, queue="alerts").kind == "alert"


@each_job_type
def test_automatic_compaction_frees_history_and_keeps_active_jobs(
    tmp_path: Path, clock: SimClock, monkeypatch: pytest.MonkeyPatch, profile: str, priority: int
) -> None:
    monkeypatch.setattr(maintenance, "_CHECK_INTERVAL_S", 0.01)
    hour = timedelta(hours=1)
    options = {
        "profile": profile,
        "max_history_bytes": LIMIT,
        "segment_bytes": 4096,
        "retention": RetentionPolicy({"succeeded": hour}),
    }
    with serve(tmp_path, clock, **options) as store:
        *finished, active = fill(store, clock, priority)
        assert get_usage(store, clock) == store.stats()["bytes"] <= LIMIT
        for job in claim(store, clock, len(finished)):
            ack_job(store, clock, job)
    policy = Policy(check_every_s=0.0, min_interval_s=0.0, share=1.0)
    with serve(tmp_path, clock, policy=policy, **options) as store:
        wait_until(lambda: store.stats()["base_bytes"] > 0)
        assert fill(store, clock, priority) == []  # The finished jobs are still retained.
        clock.advance(2 * hour)
        store.prune_jobs(RetentionPolicy({"succeeded": hour}), now=clock.now())
        wait_until(lambda: store.stats()["bytes"] < LIMIT / 2)
        assert get_usage(store, clock) == store.stats()["bytes"]
        assert get_states(store, [active, *add(store, clock, input=INPUT)]) == ["ready", "ready"]


def test_full_store_is_compacted_only_if_it_can_shrink() -> None:
    full = CompactionMetrics(
        base_bytes=LIMIT, tail_bytes=HEADER_BYTES, sealed=0, jobs=9, expired=0, max_history_bytes=LIMIT
    )
    assert find_compaction_reason(Policy(), full) is None
    assert find_compaction_reason(Policy(), replace(full, expired=1))
    assert find_compaction_reason(Policy(), replace(full, base_bytes=0, tail_bytes=15_000))
    assert find_compaction_reason(Policy(), replace(full, base_bytes=0, tail_bytes=14_999)) is None


def test_rejected_schedule_slot_is_logged_and_fires_later(
    tmp_path: Path, clock: SimClock, caplog: pytest.LogCaptureFixture
) -> None:
    with serve(tmp_path, clock, max_state_bytes=LIMIT) as store:
        entry = CronRow(name="report", expression="* * * * *", kind="k", input={}, opts={})
        scheduler = Scheduler(
            storage=store,
            clock=clock,
            build=lambda row, now: NewJob(kind="k", input=INPUT),
            settings={"report": entry},
        )
        scheduler.fire_due()
        fill(store, clock)
        clock.advance(timedelta(minutes=1))
        assert scheduler.fire_due() == []
        assert "max_state_bytes is 20,000" in caplog.text
        ack_job(store, clock, claim_one(store, clock))
        assert [slot.name for slot in scheduler.fire_due()] == ["report"]


def test_split_insert_reports_the_jobs_that_were_enqueued(
    tmp_path: Path, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "REQUEST_BYTES", 4000)
    with serve(tmp_path, clock, max_state_bytes=LIMIT) as store:
        with pytest.raises(JournalFull, match=r"^Only the first 6 of the jobs were enqueued\. The journal"):
            add(store, clock, 16, input=INPUT)
        assert len(store.list_jobs(JobFilter(), limit=99)) == 6


@each_budget
def test_overview_reports_a_nearly_full_budget(tmp_path: Path, clock: SimClock, option: str) -> None:
    with serve(tmp_path, clock, **{option: 2 * LIMIT}) as store:
        assert option not in str(list(rules._journal(store.stats())))
        fill(store, clock)
        assert f"that {option} allows" in str(list(rules._journal(store.stats())))
