"""Each check of the soak test's feature workload detects the invalid data that it is meant to detect."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from soak.driver import features
from soak.driver.checks import run_checks
from soak.driver.rows import Effect, Job, LedgerEntry, Snapshot
from tests.unit.test_soak_checks import change, duplicate, remove, remove_effects, valid_snapshot

CHECKS = features.CHECKS


def add_feature_jobs(snapshot: Snapshot) -> Snapshot:
    def add(kind: str, result: Any = None, *effects: str, **columns: Any) -> int:
        job = Job(
            **{
                "id": len(snapshot.jobs) + 1, "kind": kind, "queue": features.QUEUE, "state": "succeeded",
                "attempt": 1, "max_attempts": 25, "result": json.dumps(result).encode(), "errors": [],
                "workflow_id": None, "wf_name": None, "wf_deps": [], "parent_id": None, "unique_key": None,
                "cron_slot": None, "spent_usd_micros": 0, "budget_usd_micros": None, **columns,
            }
        )  # fmt: skip
        snapshot.jobs[job.id] = job
        snapshot.effects.extend(Effect(job.id, name, 1) for name in effects)
        return job.id

    add("Soak.Race", "timer", "prepare", "after timer", "saw timer", "saw timer")
    add("Soak.AsyncRace", "step", "after signal", "after step", "saw step")
    add("Soak.Gather", "a,b", "saw a,b", "saw a,b")
    add("Soak.Chat", ["a 0", "b 0", "a 1"], unique_key="room")
    add("Soak.Chat", {"$continued": True}, unique_key="room")
    sender = add("Soak.Sender", {"a 0": 0, "a 1": 2})
    snapshot.ledger.append(LedgerEntry(sender, "Soak.Sender", {"room": "room", "texts": ["a 0", "a 1"]}))
    add("Soak.Trip", None, "book 0", "undo 1", "undo 0", state="cancelled")
    parked = add("Soak.Trip", None, "book 0", "undo 0", state="cancelled")
    add("$cleanup:Soak.Trip", unique_key=f"$cleanup:{parked}:1")
    dispatcher = add("Soak.Dispatcher", "3.0", "saw 0 1 1", "saw 1 2 2", "saw 2 1 2")
    for number in (1, 2, 3):
        add("Soak.Half", parent_id=dispatcher)
        add("Soak.Notice", [dispatcher, number])
    add("Soak.Atomic", None, "write 0", "write 1", "write 2")
    return snapshot


def add_effect(kind: str, name: str, *, index: int = 0) -> Callable[[Snapshot], object]:
    def apply(snapshot: Snapshot) -> None:
        job = [job for job in snapshot.jobs.values() if job.kind == kind][index]
        snapshot.effects.append(Effect(job.id, name, 1))

    return apply


def find_failures(snapshot: Snapshot) -> set[str]:
    standard, extended = features.split(snapshot)
    return {each.name for each in [*run_checks(standard), *run_checks(extended, CHECKS)] if not each.passed}


def test_valid_data_passes_the_checks_of_both_workloads() -> None:
    assert find_failures(add_feature_jobs(valid_snapshot())) == set()


@pytest.mark.parametrize(
    ("check", "corrupt"),
    [
        ("feature-outcomes", change("Soak.Half", state="awaiting")),
        ("feature-outcomes", change("Soak.Trip", state="succeeded")),
        ("races", add_effect("Soak.Race", "saw signal")),
        ("races", add_effect("Soak.Race", "after child")),
        ("races", add_effect("Soak.AsyncRace", "after signal")),
        ("concurrent-waits", add_effect("Soak.Gather", "saw b,a")),
        ("messages", duplicate("Soak.Chat")),
        ("messages", change("Soak.Chat", result=b'["a 1", "b 0", "a 0"]')),
        ("messages", change("Soak.Sender", result=b'{"a 0": 0, "a 1": 1}')),
        ("cleanup-running", add_effect("Soak.Trip", "book 2")),
        ("cleanup-parked", add_effect("Soak.Trip", "book 1", index=1)),
        ("call", duplicate("Soak.Half")),
        ("call", change("Soak.Dispatcher", result=b'"2.5"')),
        ("enqueue-once", duplicate("Soak.Notice")),
        ("enqueue-once", remove("Soak.Notice")),
        ("publish", add_effect("Soak.Dispatcher", "saw 2 1 1")),
        ("publish", add_effect("Soak.Dispatcher", "saw 2 3 2")),
        ("atomic-step", add_effect("Soak.Atomic", "write 2")),
        ("atomic-step", remove_effects("Soak.Atomic")),
    ],
)
def test_check_detects_violation(check: str, corrupt: Callable[[Snapshot], object]) -> None:
    snapshot = add_feature_jobs(valid_snapshot())
    corrupt(snapshot)
    assert find_failures(snapshot) == {check}


def test_checks_fail_without_feature_jobs() -> None:
    assert find_failures(valid_snapshot()) == set(CHECKS)
