"""Dismissing failed jobs."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from django_belay.contract.actions import Dismiss, Erase, Retry
from django_belay.contract.error_entry import mark_dismissed
from django_belay.contract.outcome import Failed
from django_belay.storage.base import Storage
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.journal.compaction_helpers import run_compaction
from tests.behaviour.operations import ack_job, add, add_running, claim_one

ERROR = {"error": "boom", "attempt": 1}


def test_dismiss_only_marks_the_last_error_of_failed_jobs(store: Storage, clock: SimClock) -> None:
    failed, running = add_running(store, clock, 2)
    ack_job(store, clock, failed, Failed(error=ERROR))
    before = [store.get_job(job.id) for job in (failed, running)]
    for _ in range(2):
        clock.advance(5)
        results = store.control(Dismiss(), [running.id, 4711, failed.id], now=clock.now())
        assert [(result.state, result.code) for result in results] == [
            ("running", "wrong_state"),
            (None, "not_found"),
            ("failed", None),
        ]
        assert store.get_job(failed.id) == replace(before[0], errors=[{**ERROR, "dismissed": True}])
        assert store.get_job(running.id) == before[1]


def test_next_failure_is_not_dismissed(store: Storage, clock: SimClock) -> None:
    ids = add(store, clock)
    ack_job(store, clock, claim_one(store, clock), Failed(error=ERROR))
    store.control(Dismiss(), ids, now=clock.now())
    store.control(Retry(), ids, now=clock.now())
    ack_job(store, clock, claim_one(store, clock), Failed(error={"error": "again"}))
    assert store.get_job(ids[0]).errors == [{**ERROR, "dismissed": True}, {"error": "again"}]


def test_erasing_keeps_only_true_marks(store: Storage, clock: SimClock) -> None:
    marked, other = add_running(store, clock, 2)
    ack_job(store, clock, marked, Failed(error={**ERROR, "expected": True}))
    ack_job(store, clock, other, Failed(error={**ERROR, "expected": "secret", "dismissed": 1}))
    store.control(Dismiss(), [marked.id], now=clock.now())
    store.control(Erase(), [marked.id, other.id], now=clock.now())
    erased = {"error": "$erased", "attempt": 1}
    assert store.get_job(marked.id).errors == [{**erased, "dismissed": True, "expected": True}]
    assert store.get_job(other.id).errors == [erased]


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([], [{"dismissed": True}]),
        ([1, "no"], [1, {"error": "no", "dismissed": True}]),
        ([[1]], [{"error": [1], "dismissed": True}]),
        (None, [{"error": None, "dismissed": True}]),
        ({"kind": "exit"}, [{"kind": "exit", "dismissed": True}]),
    ],
)
def test_errors_of_other_sdks_are_kept(
    postgres_store: Storage, connection: Any, clock: SimClock, errors: Any, expected: Any
) -> None:
    ids = add(postgres_store, clock)
    connection.execute("UPDATE belay_jobs SET state = 'failed', errors = %s", [json.dumps(errors)])
    postgres_store.control(Dismiss(), ids, now=clock.now())
    assert postgres_store.get_job(ids[0]).errors == mark_dismissed(errors) == expected


def test_mark_survives_compaction(
    journal_store: JournalStore, clock: SimClock, own_journal: Callable[[], JournalStore]
) -> None:
    [job] = add_running(journal_store, clock)
    ack_job(journal_store, clock, job, Failed(error=ERROR))
    journal_store.control(Dismiss(), [job.id], now=clock.now())
    run_compaction(journal_store, clock)
    journal_store.close()
    store = own_journal()
    errors = store.get_job(job.id).errors
    store.close()
    assert errors == [{**ERROR, "dismissed": True}]
