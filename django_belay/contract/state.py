"""Job states (§4)."""

from __future__ import annotations

from typing import Final, Literal

State = Literal["ready", "running", "awaiting", "held", "paused", "succeeded", "failed", "cancelled"]

STATES: Final[tuple[State, ...]] = (
    "ready", "running", "awaiting", "held", "paused", "succeeded", "failed", "cancelled",
)  # fmt: skip
TERMINAL: Final[frozenset[State]] = frozenset({"succeeded", "failed", "cancelled"})
INCOMPLETE: Final[frozenset[State]] = frozenset(STATES) - TERMINAL


def is_terminal(state: State) -> bool:
    """Return whether a job in this state has finished."""
    return state in TERMINAL
