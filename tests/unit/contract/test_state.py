"""Tests for job states and allowed transitions (§4)."""

from __future__ import annotations

from typing import get_args

import pytest

from django_belay.contract.actions import Cancel, Freeze, Retry, Unfreeze
from django_belay.contract.state import INCOMPLETE, STATES, TERMINAL, State, is_terminal

from .transitions import Writer, may_write, source_states

WRITERS: tuple[Writer, ...] = get_args(Writer)


def test_state_groups() -> None:
    assert set(STATES) == set(get_args(State))
    assert {"succeeded", "failed", "cancelled"} == TERMINAL
    assert {"ready", "running", "awaiting", "held", "paused"} == INCOMPLETE
    assert [state for state in STATES if is_terminal(state)] == ["succeeded", "failed", "cancelled"]


@pytest.mark.parametrize(
    ("writer", "before", "after"),
    [
        ("claim", "ready", "running"),
        ("claim", "awaiting", "running"),
        ("ack", "running", "ready"),
        ("ack", "running", "awaiting"),
        ("ack", "running", "succeeded"),
        ("ack", "running", "failed"),
        ("ack", "running", "cancelled"),
        ("wake", "awaiting", "ready"),
        ("settle", "held", "ready"),
        ("settle", "held", "cancelled"),
        ("reclaim", "running", "ready"),
        ("reclaim", "running", "failed"),
        ("retry", "failed", "ready"),
        ("retry", "cancelled", "held"),
        ("cancel", "held", "cancelled"),
        ("cancel", "paused", "cancelled"),
        ("freeze", "ready", "paused"),
        ("unfreeze", "paused", "awaiting"),
    ],
)
def test_allowed_transitions(writer: Writer, before: State, after: State) -> None:
    assert may_write(writer, before, after)


@pytest.mark.parametrize(
    ("writer", "before", "after"),
    [
        ("claim", "held", "running"),
        ("claim", "paused", "running"),
        ("ack", "running", "held"),
        ("ack", "running", "paused"),
        ("ack", "ready", "succeeded"),
        ("retry", "succeeded", "ready"),
        ("cancel", "running", "cancelled"),
        ("cancel", "succeeded", "cancelled"),
        ("freeze", "running", "paused"),
        ("freeze", "held", "paused"),
        ("settle", "ready", "cancelled"),
    ],
)
def test_forbidden_transitions(writer: Writer, before: State, after: State) -> None:
    assert not may_write(writer, before, after)


def test_only_retry_leaves_terminal_state() -> None:
    for writer in WRITERS:
        terminal_sources = source_states(writer) & TERMINAL
        assert terminal_sources == ({"failed", "cancelled"} if writer == "retry" else frozenset())


def test_only_settlement_and_cancel_leave_held_state() -> None:
    assert {writer for writer in WRITERS if "held" in source_states(writer)} == {"settle", "cancel"}


def test_succeeded_state_is_final() -> None:
    assert not any(may_write(writer, "succeeded", after) for writer in WRITERS for after in STATES)


def test_actions_apply_to_the_states_of_the_contract() -> None:
    assert Retry.states == source_states("retry")
    assert Cancel.states == source_states("cancel") | {"running"}
    assert Freeze.states == source_states("freeze")
    assert Unfreeze.states == source_states("unfreeze")
