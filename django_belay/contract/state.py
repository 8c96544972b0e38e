"""Job states (§4)."""

from __future__ import annotations

from typing import Final, Literal, get_args

State = Literal["ready", "running", "awaiting", "held", "paused", "succeeded", "failed", "cancelled"]

STATES: Final[tuple[State, ...]] = get_args(State)
TERMINAL: Final[frozenset[State]] = frozenset({"succeeded", "failed", "cancelled"})
INCOMPLETE: Final[frozenset[State]] = frozenset(STATES) - TERMINAL


def is_terminal(state: State) -> bool:
    """Return whether a job in this state has finished."""
    return state in TERMINAL
