"""Observers registered with ``JournalStore.watch()``."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django_belay.records.retention import RetentionPolicy
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, claim_one, make_ack

HOUR = timedelta(hours=1)


def test_observer_receives_changes_until_unsubscribed(journal_store: JournalStore, clock: SimClock) -> None:
    changes: list[tuple[int, dict[int, str | None], list[str]]] = []

    def observe(sequence: int, rows: Any, tables: Any) -> None:
        states = {job_id: None if row is None else row["state"] for job_id, row in rows.items()}
        changes.append((sequence, states, [table for table, changed in tables.items() if changed]))

    unsubscribe = journal_store.watch(observe)
    [job_id] = add(journal_store, clock)
    job = claim_one(journal_store, clock)
    journal_store.append_event(job_id, {"n": 1}, now=clock.now())
    journal_store.renew_leases([make_ack(job).lease], until=clock.now() + HOUR)
    ack_job(journal_store, clock, job)
    clock.advance(HOUR)
    journal_store.prune_jobs(RetentionPolicy({"succeeded": HOUR}), now=clock.now())
    unsubscribe()
    add(journal_store, clock)
    assert [states for _, states, _ in changes] == [
        {job_id: "ready"}, {job_id: "running"}, {}, {job_id: "running"}, {job_id: "succeeded"}, {job_id: None},
    ]  # fmt: skip
    assert changes[2][2] == ["events"]
    sequences = [sequence for sequence, _, _ in changes if sequence]
    assert sequences == sorted(sequences)


def test_observer_receives_lease_renewals(journal_store: JournalStore, clock: SimClock) -> None:
    add(journal_store, clock)
    job = claim_one(journal_store, clock)
    seen: list[Any] = []
    journal_store.watch(lambda sequence, rows, tables: seen.append((sequence, rows[job.id]["lease_until"])))
    until = clock.now() + HOUR
    journal_store.renew_leases([make_ack(job).lease], until=until)
    assert seen == [(0, int(until.timestamp() * 1000))]


def test_confirmed_write_advances_the_durable_sequence(journal_store: JournalStore, clock: SimClock) -> None:
    generation, before = journal_store.durable_sequence()
    add(journal_store, clock)
    after = journal_store.durable_sequence()
    assert after == (generation, before + 1)
