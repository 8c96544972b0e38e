"""Tests for transitions of jobs that are not running."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from django_belay.contract import transition
from django_belay.contract.outcome import Changes
from django_belay.contract.state import State, Writer

from .transitions import may_write

NOW = datetime(2030, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("writer", "before", "changes", "after"),
    [
        ("wake", "awaiting", transition.wake(NOW), "ready"),
        ("settle", "held", transition.release(), "ready"),
        ("settle", "held", transition.doom(now=NOW), "cancelled"),
        ("retry", "failed", transition.retry(workflow_id="w", has_deps=False, now=NOW), "ready"),
        ("retry", "failed", transition.retry(workflow_id=None, has_deps=True, now=NOW), "ready"),
        ("retry", "cancelled", transition.retry(workflow_id="w", has_deps=True, now=NOW), "held"),
        ("unfreeze", "paused", transition.unfreeze(is_waiting=False, signal_present=False, now=NOW), "ready"),
        ("unfreeze", "paused", transition.unfreeze(is_waiting=True, signal_present=True, now=NOW), "ready"),
        (
            "unfreeze",
            "paused",
            transition.unfreeze(is_waiting=True, signal_present=False, now=NOW),
            "awaiting",
        ),
    ],
)
def test_transition_produces_allowed_state(
    writer: Writer, before: State, changes: Changes, after: State
) -> None:
    assert changes.state == after
    assert may_write(writer, before, after)


def test_unfreeze_keeps_wait_deadline_and_signal() -> None:
    changes = transition.unfreeze(is_waiting=True, signal_present=False, now=NOW)
    assert changes.keep_ready_at
    assert changes.keep_await
