"""Tests for transitions of jobs that are not running."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from django_belay.contract import transition
from django_belay.contract.actions import Retry, Subject, Unfreeze
from django_belay.contract.outcome import Changes
from django_belay.contract.state import State

from .transitions import Writer, may_write

NOW = datetime(2030, 1, 1, tzinfo=UTC)


def unfreeze(**job: bool) -> Changes:
    return Unfreeze().get_changes(Subject(**job), NOW)


@pytest.mark.parametrize(
    ("writer", "before", "changes", "after"),
    [
        ("wake", "awaiting", transition.wake(NOW), "ready"),
        ("settle", "held", transition.release(), "ready"),
        ("settle", "held", transition.doom(now=NOW), "cancelled"),
        ("retry", "failed", Retry().get_changes(Subject(), NOW), "ready"),
        ("retry", "cancelled", Retry().get_changes(Subject(has_deps=True), NOW), "held"),
        ("unfreeze", "paused", unfreeze(), "ready"),
        ("unfreeze", "paused", unfreeze(is_waiting=True, signal_present=True), "ready"),
        ("unfreeze", "paused", unfreeze(is_waiting=True), "awaiting"),
    ],
)
def test_transition_produces_allowed_state(
    writer: Writer, before: State, changes: Changes, after: State
) -> None:
    assert changes.state == after
    assert may_write(writer, before, after)


def test_unfreeze_keeps_wait_deadline_and_signal() -> None:
    changes = unfreeze(is_waiting=True)
    assert changes.keep_ready_at
    assert changes.keep_await
