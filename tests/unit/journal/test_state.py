"""Test how records change a store's in-memory state."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from django_belay.storage.journal.format import event_v1
from django_belay.storage.journal.format.event_v1 import (
    Available,
    Cancelled,
    Finished,
    Inserted,
    Retried,
    Started,
)
from django_belay.storage.journal.format.event_v2 import (
    ResultRecorded,
)
from django_belay.storage.journal.format.extension import Frame, Operation, Row, TableRows, encode_body
from django_belay.storage.journal.format.snapshot import CoreJob, check_job
from django_belay.storage.journal.state.retry import due_window
from django_belay.storage.journal.state.store_state import StoreState
from django_belay.storage.journal.state.transition import insert, transition

from .helpers import catch_code
from .history import History, definition, draw_due, dump_state

JOB = b"j" * 16


def inserted(order: int | None = 1, due: int | None = None, **changes: Any) -> Inserted:
    job_definition = definition(max_attempts=2, scheduled_at=due)
    fields: dict[str, Any] = {
        "job_id": JOB,
        "at": 100,
        "definition": job_definition,
        "eligible_at": due or 100,
    }
    return Inserted(**{**fields, "availability_order": order, **changes})


def started(revision: int = 1, **changes: Any) -> Started:
    fields = {"job_id": JOB, "expected_revision": revision, "at": 200, "attempt": 1, "cycle_token": 1}
    return Started(**{**fields, **changes})


def finished(revision: int = 2, **changes: Any) -> Finished:
    fields: dict[str, Any] = {
        "job_id": JOB, "expected_revision": revision, "at": 300, "diagnostic": None, "disposition": 0,
        "execution_token": 2, "next_attempt": None, "next_due_at": None, "outcome": 0,
    }  # fmt: skip
    return Finished(**{**fields, **changes})


def failed(revision: int = 2, **changes: Any) -> Finished:
    return finished(
        revision,
        **{
            "diagnostic": 1,
            "disposition": 1,
            "next_attempt": 2,
            "next_due_at": 1300,
            "outcome": 1,
            **changes,
        },
    )


def build_state(*items: Any) -> StoreState:
    state = StoreState()
    for item in items:
        state.apply(item)
    return state


def get_row(state: StoreState) -> dict[str, Any]:
    entry = state.find_row(JOB)
    assert entry is not None
    return entry.row


def job(state: StoreState) -> CoreJob:
    entry = state.find_job(JOB)
    assert entry is not None
    return entry


@pytest.mark.parametrize("seed", range(4))
def test_valid_history_produces_valid_snapshots(seed: int) -> None:
    history, state = History(seed=seed), StoreState()
    seen = set()
    for _ in range(400):
        item = history.draw(state)
        state.apply(item)
        job_id = getattr(item, "job_id", None)
        if job_id is not None:
            changed = state.find_job(job_id)
            assert changed is not None
            check_job(changed)
            seen.add(changed.state)
    assert len(seen) == 7


@pytest.mark.parametrize("seed", range(2))
def test_finished_core_jobs_are_read_back_unchanged(seed: int) -> None:
    state, history, expected = StoreState(), History(seed=seed), {}
    for _ in range(400):
        state.apply(event := history.draw(state))
        if type(event) in event_v1.CLASSES.values():
            before = expected.get(event.job_id)
            expected[event.job_id] = transition(before, event) if before else insert(event)
    assert dict(state.jobs) == expected
    assert 0 < len(state.jobs.open) < len(expected)


def test_extended_job_leaves_memory_while_it_is_finished() -> None:
    state, row = StoreState(), {}
    changes = [
        {"id": 9, "state": "ready", "input": {"x": 1}, "workflow_id": "w", "order": 1},
        {"state": "running", "leased_by": "n"},
        {"state": "failed", "leased_by": None, "finished_at": 7},
        {"state": "ready", "finished_at": None},
        {"state": "succeeded", "result": "big", "finished_at": 9},
    ]
    for revision, change in enumerate(changes, 1):
        state.apply(operation({"jobs": {JOB.hex(): {"revision": revision, "set": change}}}))
        row |= change
        assert (JOB in state.extended.open) == (revision not in (3, 5))
        assert [(job.revision, job.row) for job in state.extended.values()] == [(revision, row)]
        assert len(state.extended) == 1


@pytest.mark.parametrize(
    ("history", "event", "name"),
    [
        ([inserted()], inserted(2), "duplicate_insert"),
        ([], started(), "missing_job"),
        ([], inserted(2), "availability_order_conflict"),
        ([inserted()], started(2), "revision_conflict"),
        ([inserted()], started(at=99), "invalid_transition"),
        ([inserted()], started(attempt=2), "invalid_transition"),
        ([inserted()], started(cycle_token=2), "invalid_transition"),
        ([inserted(None, 500)], started(at=900), "invalid_transition"),
        ([inserted()], finished(1), "invalid_transition"),
        ([inserted(), started()], finished(execution_token=1), "invalid_transition"),
        ([inserted(), started()], failed(next_attempt=1), "invalid_transition"),
        ([inserted(), started()], failed(next_due_at=1299), "invalid_transition"),
        ([inserted(), started()], failed(next_due_at=1551), "invalid_transition"),
        (
            [inserted(), started()],
            failed(disposition=2, next_attempt=None, next_due_at=None),
            "invalid_transition",
        ),
        ([inserted(), started()], failed(outcome=3, diagnostic=7), "invalid_transition"),
        ([inserted(), started(), finished()], finished(3), "invalid_transition"),
        (
            [inserted()],
            Cancelled(job_id=JOB, expected_revision=1, at=1, execution_token=1),
            "invalid_transition",
        ),
        (
            [inserted(), started()],
            Cancelled(job_id=JOB, expected_revision=2, at=1, execution_token=None),
            "invalid_transition",
        ),
        (
            [inserted(), started(), finished()],
            Cancelled(job_id=JOB, expected_revision=3, at=1, execution_token=None),
            "invalid_transition",
        ),
        (
            [inserted()],
            Available(job_id=JOB, expected_revision=1, at=200, due_at=100, availability_order=2),
            "invalid_transition",
        ),
        (
            [inserted(None, 500)],
            Available(job_id=JOB, expected_revision=1, at=600, due_at=499, availability_order=1),
            "invalid_transition",
        ),
        (
            [inserted(), started(), finished()],
            Retried(job_id=JOB, expected_revision=3, at=9, mode=1, new_due_at=9, availability_order=2),
            "invalid_transition",
        ),
        (
            [inserted()],
            Retried(job_id=JOB, expected_revision=1, at=9, mode=0, new_due_at=9, availability_order=2),
            "invalid_transition",
        ),
    ],
)
def test_invalid_transition_is_rejected_without_effect(history: list[Any], event: Any, name: str) -> None:
    state = build_state(*history)
    before = dump_state(state)
    assert catch_code(state.apply, event) == name
    assert dump_state(state) == before


def test_interruption_does_not_consume_last_attempt() -> None:
    state = build_state(
        inserted(), started(), failed(),
        Available(job_id=JOB, expected_revision=3, at=1300, due_at=1300, availability_order=2),
        started(4, attempt=2, at=1300),
        finished(5, at=1400, diagnostic=7, disposition=1, execution_token=5, next_attempt=2, next_due_at=3400, outcome=3),
    )  # fmt: skip
    assert (job(state).state, job(state).attempt, job(state).next_attempt, job(state).diagnostic) == (
        "retryable",
        2,
        2,
        7,
    )


def test_last_failure_discards_and_a_manual_retry_opens_a_new_cycle() -> None:
    last = failed(5, execution_token=5, at=1400, disposition=2, next_attempt=None, next_due_at=None)
    state = build_state(
        inserted(), started(), failed(),
        Retried(job_id=JOB, expected_revision=3, at=700, mode=0, new_due_at=700, availability_order=2),
        started(4, attempt=2, at=800), last,
    )  # fmt: skip
    assert (job(state).state, job(state).terminal_at) == ("discarded", 1400)
    state.apply(
        Retried(job_id=JOB, expected_revision=6, at=9000, mode=1, new_due_at=9000, availability_order=3)
    )
    reopened = job(state)
    assert (reopened.state, reopened.attempt, reopened.next_attempt, reopened.cycle) == ("available", 0, 1, 7)
    assert (reopened.diagnostic, reopened.attempted_at, reopened.terminal_at) == (1, None, None)


@pytest.mark.parametrize(
    ("attempt", "first", "last"),
    [
        (1, 1000, 1250),
        (2, 2000, 2500),
        (5, 16_000, 20_000),
        (6, 32_000, 40_000),
        (7, 60_000, 60_000),
        (65_535, 60_000, 60_000),
    ],
)
def test_retry_policy_window(attempt: int, first: int, last: int) -> None:
    assert due_window(attempt, 0) == (first, last)
    assert draw_due(attempt, 0, lambda n: 0) == first
    assert draw_due(attempt, 0, lambda n: n - 1) == last
    assert due_window(attempt, 2**63 - 1) == (2**63 - 1, 2**63 - 1)


def test_result_is_accepted_for_completed_revision() -> None:
    result = ResultRecorded(at=5, expected_revision=3, job_id=JOB, result={"ok": True})
    state = build_state(inserted(), started())
    assert catch_code(state.apply, replace(result, expected_revision=2)) == "job_not_completed"
    assert catch_code(build_state().apply, result) == "missing_job"
    state.apply(finished())
    state.apply(result)
    assert catch_code(state.apply, replace(result, expected_revision=2)) == "revision_conflict"
    state.apply(replace(result, result="later"))
    assert state.find_result(JOB) == replace(result, result="later")
    assert job(state).revision == 3


def operation(effects: object) -> Operation:
    return Operation(at=1, client="c", effects=encode_body(effects), op="insert", request=1)


def row(revision: int = 1, **columns: Any) -> Row:
    return Row(job_id=JOB, row=encode_body({"revision": revision, **columns}))


def test_promotion_turns_core_job_into_extended_job() -> None:
    state = build_state(inserted())
    assert catch_code(state.apply, row(2)) == "revision_conflict"
    state.apply(row(1, state="ready", order=1))
    assert (list(state.jobs), list(state.extended)) == ([], [JOB])
    assert catch_code(state.apply, started()) == "missing_job"
    assert catch_code(state.apply, inserted(2)) == "duplicate_insert"
    assert catch_code(build_state().apply, row()) == "missing_job"


def test_effects_change_rows_and_tables() -> None:
    state = build_state(inserted(), row(1, state="ready"))
    name = JOB.hex()
    state.apply(
        operation(
            {
                "jobs": {name: {"revision": 2, "set": {"state": "running", "order": 7}}},
                "tables": {"steps": {"1/a": {"v": 1}}},
            }
        )
    )
    assert get_row(state) == {"state": "running", "order": 7}
    assert state.next_order == 8
    assert (
        catch_code(state.apply, operation({"jobs": {name: {"revision": 2, "set": {}}}}))
        == "revision_conflict"
    )
    state.apply(operation({"jobs": {name: None}, "tables": {"steps": {"1/a": None}}}))
    assert (state.extended, state.steps) == ({}, {})


@pytest.mark.parametrize(
    "effects",
    [
        [], {"other": {}}, {"jobs": []}, {"jobs": {"zz": None}}, {"jobs": {"0" * 32: None}},
        {"jobs": {JOB.hex().upper(): None}}, {"jobs": {JOB.hex(): {"revision": 0, "set": {}}}},
        {"jobs": {JOB.hex(): {"revision": 1}}}, {"tables": {"other": {}}}, {"tables": {"steps": {"a": 1}}},
    ],
)  # fmt: skip
def test_malformed_effects_are_rejected(effects: object) -> None:
    assert catch_code(build_state().apply, operation(effects)) == "invalid_extension"


def test_operation_on_core_job_is_rejected_atomically() -> None:
    state = build_state(inserted())
    fresh = {"revision": 1, "set": {"state": "ready"}}
    effects = {"jobs": {(1).to_bytes(16).hex(): fresh, JOB.hex(): fresh}, "tables": {"steps": {"a": {}}}}
    before = dump_state(state)
    assert catch_code(state.apply, operation(effects)) == "invalid_transition"
    assert dump_state(state) == before


def test_frame_takes_effect_only_on_commit() -> None:
    state = build_state(Frame(mark="begin", operation="f"), inserted(), started())
    assert state.jobs == {}
    state.apply(Frame(mark="commit", operation="f"))
    assert job(state).state == "executing"
    state = build_state(
        Frame(mark="begin", operation="f"), inserted(), Frame(mark="abort", operation="f"), inserted()
    )
    assert job(state).revision == 1
    assert catch_code(build_state().apply, Frame(mark="commit", operation="f")) == "invalid_transition"
    open_frame = build_state(Frame(mark="begin", operation="f"))
    assert catch_code(open_frame.apply, Frame(mark="begin", operation="g")) == "invalid_transition"
    assert catch_code(open_frame.apply, Frame(mark="commit", operation="g")) == "invalid_transition"


def base(*items: Any) -> StoreState:
    state = StoreState()
    for item in items:
        state.apply_base(item)
    state.finish_base(None)
    return state


def make_snapshot(number: int, order: int | None = None) -> CoreJob:
    template = job(build_state(inserted()))
    return replace(template, job_id=number.to_bytes(16), availability_order=order or number)


def test_base_records_must_be_sorted_and_unique() -> None:
    assert base(make_snapshot(1), make_snapshot(2)).next_order == 3
    assert catch_code(base, make_snapshot(2), make_snapshot(1)) == "snapshot_order"
    assert catch_code(base, make_snapshot(1), make_snapshot(1)) == "duplicate_snapshot"
    assert catch_code(base, make_snapshot(1), make_snapshot(2, 1)) == "duplicate_availability_order"
    assert catch_code(base, inserted()) == "record_profile"
    assert (
        catch_code(base, make_snapshot(1), Row(job_id=(1).to_bytes(16), row=encode_body({"revision": 1})))
        == "duplicate_snapshot"
    )
    rows = TableRows(table="steps", rows=encode_body([["a", {}], ["b", {}]]))
    assert base(rows).steps == {"a": {}, "b": {}}
    assert catch_code(base, rows, rows) == "snapshot_order"
    unsorted = TableRows(table="steps", rows=encode_body([["b", {}], ["a", {}]]))
    assert catch_code(base, unsorted) == "invalid_extension"


def test_availability_frontier_advances_next_order() -> None:
    state = StoreState()
    state.apply_base(make_snapshot(1))
    state.finish_base(9)
    assert state.next_order == 10


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"workflow_id": "w", "wf_name": "é", "parent_id": 7, "unique_key": "k", "unique_mode": "window"},
        {"state": "failed", "queue": "mail", "cron_name": "daily", "cron_slot": 5},
        {"state": "cancelled", "finished_at": None, "id": 2**53},
        {"parent_id": 2**70},
        {"input": {"big": 2**64 + 1, "small": 1e-7, "whole": 1.0}},
        {"input": json.loads("[" * 300 + "]" * 300)},
    ],
)
def test_finished_row_preserves_columns(change: dict[str, Any]) -> None:
    row = {"id": 1, "state": "succeeded", "finished_at": 10, "input": {"big": "x" * 100}, **change}
    state = StoreState()
    for job_id in (JOB, b"Z" * 16):
        state.apply(operation({"jobs": {job_id.hex(): {"revision": 2**64 - 1, "set": row}}}))
    assert len(state.extended) == 2
    assert state.extended[JOB].revision == 2**64 - 1
    assert encode_body(state.extended[JOB].row) == encode_body(row)
