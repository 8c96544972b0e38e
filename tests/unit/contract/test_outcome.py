"""Tests for the column changes made by each attempt outcome (§7)."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from django_belay.contract.outcome import (
    CANCEL_REQUESTED,
    Awaiting,
    Cancelled,
    Changes,
    Failed,
    Outcome,
    Retried,
    Snoozed,
    Succeeded,
    apply_outcome,
    iso,
    reclaim_outcome,
)

from .transitions import may_write

NOW = datetime(2030, 1, 1, tzinfo=UTC)
LATER = NOW + timedelta(minutes=1)
ERROR = {"error": "no", "attempt": 3}
PARK = Awaiting(scope="s", name="n", read_scopes=("s",), deadline=LATER)

TABLE: list[tuple[Outcome, Changes]] = [
    (
        Succeeded(b"1"),
        Changes(state="succeeded", keep_ready_at=True, result=b"1", finished_at=NOW, keep_await=False),
    ),
    (Retried(ready_at=LATER, error=ERROR), Changes(state="ready", ready_at=LATER, error=ERROR)),
    (Failed(error=ERROR), Changes(state="failed", keep_ready_at=True, error=ERROR, finished_at=NOW)),
    (
        Cancelled(reason="r"),
        Changes(state="cancelled", keep_ready_at=True, error={"reason": "r"}, finished_at=NOW),
    ),
    (Snoozed(until=LATER), Changes(state="ready", ready_at=LATER, attempt_delta=-1)),
    (
        PARK,
        Changes(
            state="awaiting",
            ready_at=LATER,
            attempt_delta=-1,
            await_scope="s",
            await_name="n",
            keep_await=False,
        ),
    ),
]


@pytest.mark.parametrize(("outcome", "changes"), TABLE, ids=lambda part: type(part).__name__)
def test_changes_for_each_outcome(outcome: Outcome, changes: Changes) -> None:
    assert apply_outcome(outcome, now=NOW, cancel_requested=False) == changes
    assert may_write("ack", "running", changes.state)


def test_wait_without_deadline_has_no_ready_at() -> None:
    park = Awaiting(scope="s", name="n", read_scopes=("s",))
    assert apply_outcome(park, now=NOW, cancel_requested=False).ready_at is None


def test_wait_with_existing_signal_is_ready_without_consuming_attempt() -> None:
    changes = apply_outcome(PARK, now=NOW, cancel_requested=False, signal_present=True)
    assert changes == Changes(state="ready", ready_at=NOW, attempt_delta=-1, keep_await=False)


@pytest.mark.parametrize("outcome", [outcome for outcome, _ in TABLE], ids=lambda part: type(part).__name__)
def test_cancel_request_overrides_only_non_terminal_outcomes(outcome: Outcome) -> None:
    without_cancel = apply_outcome(outcome, now=NOW, cancel_requested=False)
    with_cancel = apply_outcome(outcome, now=NOW, cancel_requested=True, signal_present=True)
    if without_cancel.finished_at is not None:
        assert with_cancel == without_cancel
        return
    assert (with_cancel.state, with_cancel.finished_at, with_cancel.attempt_delta) == ("cancelled", NOW, 0)
    assert with_cancel.error is not None
    assert with_cancel.error["reason"] == CANCEL_REQUESTED
    if isinstance(outcome, Retried):
        assert with_cancel.error["error"] == "no"


@pytest.mark.parametrize(("attempt", "state"), [(1, "ready"), (2, "ready"), (3, "failed"), (4, "failed")])
def test_expired_lease_consumes_attempt(attempt: int, state: str) -> None:
    outcome = reclaim_outcome(attempt=attempt, max_attempts=3, now=NOW, ready_at=LATER)
    changes = apply_outcome(outcome, now=NOW, cancel_requested=False)
    assert changes.state == state
    assert changes.error == {"error": "lease_expired", "at": iso(NOW), "attempt": attempt}
    assert changes.ready_at == (LATER if state == "ready" else None)


def test_iso_ends_in_z() -> None:
    assert iso(NOW) == "2030-01-01T00:00:00Z"
