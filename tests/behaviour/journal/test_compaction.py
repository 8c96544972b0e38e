"""Compaction of a live store removes only pruned jobs, and keeps memory consistent with the disk."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime

import pytest
from django.core.management import call_command

from django_belay.contract.actions import Retry
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.contract.state import State
from django_belay.contract.uniqueness import window_key
from django_belay.exceptions import JobNotFound, JournalError
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import JobFilter, NewStep
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.journal.store.transfer import JournalRows
from django_belay.testing.clock import SimClock
from tests.behaviour.journal.compaction_helpers import HOUR, RETENTION, mark_undone, run_compaction
from tests.behaviour.operations import ack_job, add, add_running, claim


def list_ids(store: JournalStore) -> list[int]:
    return sorted(job.id for job in store.list_jobs(JobFilter(), limit=100))


def test_pruned_jobs_are_removed_with_their_steps_and_events(
    journal_store: JournalStore, clock: SimClock, own_journal: Callable[[], JournalStore]
) -> None:
    store = journal_store
    core, extended, recent = add_running(store, clock, 3)
    for job in (extended, recent):
        store.put_step(job.id, NewStep(name="s", value=b"1", tokens=3), now=clock.now())
        store.append_event(job.id, {"n": 1}, now=clock.now())
    for job in (core, extended, recent):
        store.put_state(Lease.from_job(job), 1, now=clock.now())
    ack_job(store, clock, core)
    ack_job(store, clock, extended)
    clock.advance(HOUR)
    ack_job(store, clock, recent)
    assert store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now()) == 2
    assert run_compaction(store, clock).expired_jobs == 2
    for owner in (store, None):
        if owner is None:
            store.close()
            owner = own_journal()
        assert list_ids(owner) == [recent.id]
        for gone in (core, extended):
            with pytest.raises(JobNotFound):
                owner.get_job(gone.id)
            assert owner.get_steps(gone.id) == []
            assert owner.list_events(gone.id) == []
        assert [step.name for step in owner.get_steps(recent.id)] == ["s"]
        assert len(owner.list_events(recent.id)) == 1
        assert {table: len(rows) for table, rows in owner.memory.state.tables.items() if rows} == {
            "steps": 1,
            "events": 1,
            "signals": 1,
        }
        assert owner.memory.finished.list_pruned() == []
    owner.close()


def test_result_that_makes_the_job_exceed_one_record_is_rejected(
    journal_store: JournalStore, clock: SimClock
) -> None:
    """Compaction writes each job as one record, so storing this result would break every compaction."""
    store = journal_store
    [job] = add_running(store, clock, input="x" * 4_400_000)
    with pytest.raises(
        JournalError, match=rf"extension_body_too_large in /.*, job {job.id}\)\. Nothing was written"
    ):
        ack_job(store, clock, job, Succeeded(b'"%b"' % (b"x" * 4_100_000)))
    ack_job(store, clock, job, Succeeded(b'"%b"' % (b"x" * 3_900_000)))
    assert run_compaction(store, clock).kept_records > 0


def test_compact_command_applies_the_owners_retention_rules(
    journal_store: JournalStore, own_journal: Callable[[], JournalStore]
) -> None:
    """Steps and events are removed with their job. A job is kept until its unique window ends."""
    store, clock = journal_store, SimClock(datetime.now(UTC) - 3 * HOUR)
    window = window_key("u", window=1000 * HOUR, now=clock.now())
    [plain, stepped] = add_running(store, clock, 2)
    [unique] = add_running(store, clock, queue="unique", unique_key=window, unique_mode="window")
    store.append_event(plain.id, {"n": 1}, now=clock.now())
    store.put_step(stepped.id, NewStep(name="s", value=b"1"), now=clock.now())
    for job in (plain, stepped, unique):
        ack_job(store, clock, job)
    store.close()
    call_command("belay_journal", "compact", store.journal.path, "--retention", "1", "--durability", "write")
    store = own_journal()
    assert list_ids(store) == [unique.id]
    assert {table for table, rows in store.memory.state.tables.items() if rows} == set()
    store.close()


def test_old_jobs_are_kept_unless_pruned(journal_store: JournalStore, clock: SimClock) -> None:
    store = journal_store
    [parent] = add_running(store, clock, queue="parents")
    [child] = add_running(store, clock, parent_id=parent.id)
    ack_job(store, clock, child)
    clock.advance(2 * HOUR)
    assert store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now()) == 0
    assert run_compaction(store, clock).expired_jobs == 0
    assert store.get_job(child.id).state == "succeeded"
    assert [outcome.job_id for outcome in store.child_outcomes(parent.id, [child.id])] == [child.id]


def test_job_pruned_during_compaction_is_removed_by_the_next(
    journal_store: JournalStore, clock: SimClock
) -> None:
    store = journal_store
    jobs = add_running(store, clock, 40)
    for job in jobs:
        ack_job(store, clock, job)
    clock.advance(HOUR)
    pruned: list[int] = []

    def throttle(done: int) -> None:
        if done and not pruned:
            pruned.append(store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now()))

    first = run_compaction(store, clock, throttle)
    assert list_ids(store) == []
    second = run_compaction(store, clock)
    assert first.expired_jobs + second.expired_jobs == 40
    assert second.expired_jobs > 0
    assert store.memory.finished.list_pruned() == []


def test_retrying_a_parent_during_compaction(
    journal_store: JournalStore, clock: SimClock, own_journal: Callable[[], JournalStore]
) -> None:
    """The retry detaches the pruned children, so it refers to jobs that the compaction was about to drop."""
    store = journal_store
    [parent] = add_running(store, clock, queue="parents")
    mark_undone(store, clock, parent)
    [child] = add_running(store, clock, parent_id=parent.id)
    ack_job(store, clock, child, Failed(error={}))
    clock.advance(HOUR)
    ack_job(store, clock, parent, Failed(error={}))
    assert store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now()) == 1
    retried: list[State | None] = []

    def throttle(done: int) -> None:
        if not retried:
            retried.append(
                store.control(Retry(after_compensations=True), [parent.id], now=clock.now())[0].state
            )

    assert run_compaction(store, clock, throttle).expired_jobs == 0
    assert retried == ["ready"]
    assert run_compaction(store, clock).expired_jobs == 1
    store.close()
    store = own_journal()
    assert list_ids(store) == [parent.id]
    store.close()


def test_remaining_jobs_are_found_after_compaction(journal_store: JournalStore, clock: SimClock) -> None:
    store = journal_store
    first = add_running(store, clock, 10)
    for job in first[::2]:
        ack_job(store, clock, job)
    clock.advance(HOUR)
    store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now())
    run_compaction(store, clock)
    later = add(store, clock, 3)
    assert list_ids(store) == [job.id for job in first[1::2]] + later
    for job in first[1::2]:
        ack_job(store, clock, job)
        assert store.get_job(job.id).state == "succeeded"


def test_interrupted_compaction_changes_nothing(journal_store: JournalStore, clock: SimClock) -> None:
    store = journal_store
    jobs = add_running(store, clock, 20)
    for job in jobs:
        ack_job(store, clock, job)
    clock.advance(HOUR)
    store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now())
    pruned = store.memory.finished.list_pruned()

    def stop(done: int) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_compaction(store, clock, stop)
    assert store.memory.finished.list_pruned() == pruned
    assert run_compaction(store, clock).expired_jobs == 20


def test_empty_claim_does_not_block_after_compaction(journal_store: JournalStore, clock: SimClock) -> None:
    store = journal_store
    for job in add_running(store, clock, 50):
        ack_job(store, clock, job)
    clock.advance(HOUR)
    store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now())
    run_compaction(store, clock)  # The new generation's sequence numbers are lower than the last write's.
    results: list[int] = []
    thread = threading.Thread(target=lambda: results.append(len(claim(store, clock))), daemon=True)
    thread.start()
    thread.join(timeout=10)
    assert results == [0]


def test_writes_wait_while_compaction_switches_generations(
    journal_store: JournalStore, clock: SimClock
) -> None:
    store = journal_store
    store.journal.pause_writes()
    results: list[int] = []
    thread = threading.Thread(target=lambda: results.extend(add(store, clock)), daemon=True)
    thread.start()
    thread.join(timeout=0.2)
    assert results == []
    store.journal.resume_writes()
    thread.join(timeout=10)
    assert len(results) == 1


def test_compaction_pauses_among_expired_jobs(journal_store: JournalStore, clock: SimClock) -> None:
    """A pause leaves time for clients, and is where a stopping owner cancels the compaction."""
    store = journal_store
    for job in add_running(store, clock, 40):
        ack_job(store, clock, job)
    clock.advance(HOUR)
    store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now())
    counts: list[int] = []
    run_compaction(store, clock, counts.append)
    assert {16, 32} <= set(counts)


def test_published_value_of_a_pruned_job_is_not_exported(
    journal_store: JournalStore, clock: SimClock
) -> None:
    [job] = add_running(journal_store, clock)
    journal_store.put_state(Lease.from_job(job), 1, now=clock.now())
    ack_job(journal_store, clock, job)
    journal_store.prune_jobs(RetentionPolicy(RETENTION), now=clock.advance(HOUR))
    assert list(JournalRows(journal_store).dump("signals")) == []


def test_imported_value_without_a_job_is_counted(journal_store: JournalStore, clock: SimClock) -> None:
    """Earlier releases left such values behind, and an import fails unless the counts match."""
    journal_store.write_signal("job:7", "$state", 1, now=clock.now())
    assert JournalRows(journal_store).count()["signals"] == 1


def test_published_value_may_expire_during_the_compaction_that_removes_it(
    journal_store: JournalStore, clock: SimClock, own_journal: Callable[[], JournalStore]
) -> None:
    store = journal_store
    for job in add_running(store, clock, 20):
        store.put_state(Lease.from_job(job), 1, now=clock.now())
        ack_job(store, clock, job)
    store.prune_jobs(RetentionPolicy(RETENTION), now=clock.advance(HOUR))
    counts: list[int] = []
    run_compaction(
        store, clock, lambda _: counts.append(store.prune_signals(older_than=clock.now(), limit=1))
    )
    assert any(counts)
    store.close()
    with closing(own_journal()) as owner:
        assert not owner.memory.state.signals
