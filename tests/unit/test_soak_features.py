"""Each check of the soak test's feature workload detects the invalid data that it is meant to detect."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from soak.driver import features
from soak.driver.checks import run_checks
from soak.driver.rows import Effect, Fault, Job, LedgerEntry, Snapshot
from tests.unit.soak_checks_helpers import change, duplicate, remove, remove_effects, valid_snapshot

pytestmark = pytest.mark.merge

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
    numbers = range(features.LONG_ROUNDS)
    rounds = [
        f"round {number}: 100 run-{min(number, 6)} {'stayed' if number > 6 else 'new'}" for number in numbers
    ]
    loop = add("Soak.Loop", [f"{number / 2:.1f}" for number in numbers[::3]], *rounds)
    for _ in numbers[::3]:
        add("Soak.LoopChild", parent_id=loop)  # A kind of its own lets a test select it.
    texts = [f"question {number}" for number in range(10)]  # The sender skips the last two.
    sent = [*texts[: len(numbers) - 1], "bye"]
    add("Soak.Conversation", sent, *rounds, unique_key="long")
    asker = add("Soak.Asker", dict(zip(sent, numbers, strict=True)))
    snapshot.ledger.append(LedgerEntry(asker, "Soak.Asker", {"room": "long", "texts": texts}))
    snapshot.faults.append(Fault("killed", 0, math.inf))
    return snapshot


def add_effect(kind: str, name: str, *, index: int = 0, attempt: int = 1) -> Callable[[Snapshot], object]:
    def apply(snapshot: Snapshot) -> None:
        job = [job for job in snapshot.jobs.values() if job.kind == kind][index]
        snapshot.effects.append(Effect(job.id, name, attempt, claimed_at=1))

    return apply


def rename_rounds(rename: Callable[[str], str]) -> Callable[[Snapshot], object]:
    def apply(snapshot: Snapshot) -> None:
        for index, effect in enumerate(snapshot.effects):
            if snapshot.jobs[effect.job_id].kind in features.LONG_KINDS:
                snapshot.effects[index] = replace(effect, step=rename(effect.step))

    return apply


def find_failures(snapshot: Snapshot) -> set[str]:
    standard, extended = features.split(snapshot)
    return {each.name for each in [*run_checks(standard), *run_checks(extended, CHECKS)] if not each.passed}


def test_valid_data_passes_the_checks_of_both_workloads() -> None:
    assert find_failures(add_feature_jobs(valid_snapshot())) == set()


def test_cleanup_that_had_to_stop_early_may_fail_only_if_it_undid_everything() -> None:
    snapshot = add_feature_jobs(valid_snapshot())
    error = "It was cancelled in the code after 'book 0', so its cleanup had to stop before that call."
    change("$cleanup:Soak.Trip", state="failed", errors=[{"error": error}])(snapshot)
    assert find_failures(snapshot) == set()
    add_effect("Soak.Trip", "book 1", index=1)(snapshot)
    assert find_failures(snapshot) == {"cleanup-parked"}


@pytest.mark.parametrize(
    ("check", "corrupt"),
    [
        ("feature-outcomes", change("Soak.Half", state="awaiting")),
        (
            "feature-outcomes",
            change("$cleanup:Soak.Trip", state="failed", errors=[{"error": "It diverged."}]),
        ),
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
        ("long-loop", duplicate("Soak.LoopChild")),
        ("long-loop", remove("Soak.LoopChild")),
        ("long-loop", change("Soak.Loop", result=b'["0.0"]')),
        ("long-conversation", change("Soak.Conversation", result=b'["question 1", "question 0"]')),
        ("long-conversation", change("Soak.Asker", result=b'{"question 0": 0, "bye": 1}')),
        ("long-steps", add_effect("Soak.Loop", "round 8 100 run-6 new")),
        ("long-steps", add_effect("Soak.Loop", "round 8 100 run-7 new")),
        ("long-steps", add_effect("Soak.Conversation", "round 5 200 run-7 new", attempt=2)),
        ("long-steps", rename_rounds(lambda name: name.replace("round 2", "round 11"))),
        ("wait-in-place", rename_rounds(lambda name: name.replace("stayed", "new"))),
    ],
)
def test_check_detects_violation(check: str, corrupt: Callable[[Snapshot], object]) -> None:
    snapshot = add_feature_jobs(valid_snapshot())
    corrupt(snapshot)
    assert find_failures(snapshot) == {check}


@pytest.mark.parametrize(
    ("number", "pid", "attempt"),
    [(8, 100, 2), (8, 200, 1), (6, 200, 1)],
    ids=["later attempt", "released", "recorded late"],
)
def test_interrupted_step_may_be_repeated(number: int, pid: int, attempt: int) -> None:
    snapshot = add_feature_jobs(valid_snapshot())
    add_effect("Soak.Loop", f"round {number} {pid} run-7 new", attempt=attempt)(snapshot)
    assert find_failures(snapshot) == set()


def test_step_of_a_long_job_is_repeated_only_after_a_fault() -> None:
    snapshot = replace(add_feature_jobs(valid_snapshot()), faults=[])
    assert find_failures(snapshot) == set()
    add_effect("Soak.Loop", "round 8: 200 run-7 new", attempt=2)(snapshot)
    assert find_failures(snapshot) == {"feature-repeats"}


def test_checks_fail_without_feature_jobs() -> None:
    assert find_failures(valid_snapshot()) == set(CHECKS)
