"""Job states and the transitions that each operation may make (§4)."""

from __future__ import annotations

from typing import Final, Literal

State = Literal["ready", "running", "awaiting", "held", "paused", "succeeded", "failed", "cancelled"]

STATES: Final[tuple[State, ...]] = (
    "ready", "running", "awaiting", "held", "paused", "succeeded", "failed", "cancelled",
)  # fmt: skip
TERMINAL: Final[frozenset[State]] = frozenset({"succeeded", "failed", "cancelled"})
INCOMPLETE: Final[frozenset[State]] = frozenset(STATES) - TERMINAL

Writer = Literal[
    "claim", "ack", "release", "wake", "settle", "reclaim", "retry", "cancel", "freeze", "unfreeze"
]

#: The allowed transitions, by operation. Cancelling a running job only sets ``cancel_requested`` (§8.6).
TRANSITIONS: Final[dict[Writer, dict[State, frozenset[State]]]] = {
    "claim": {"ready": frozenset({"running"}), "awaiting": frozenset({"running"})},
    "ack": {"running": frozenset({"ready", "awaiting", "succeeded", "failed", "cancelled"})},
    "release": {"running": frozenset({"ready", "cancelled"})},
    "wake": {"awaiting": frozenset({"ready"})},
    "settle": {"held": frozenset({"ready", "cancelled"})},
    "reclaim": {"running": frozenset({"ready", "failed", "cancelled"})},
    "retry": {"failed": frozenset({"ready", "held"}), "cancelled": frozenset({"ready", "held"})},
    "cancel": {
        "ready": frozenset({"cancelled"}),
        "awaiting": frozenset({"cancelled"}),
        "held": frozenset({"cancelled"}),
        "paused": frozenset({"cancelled"}),
    },
    # An operator can pause and resume an individual job.
    "freeze": {"ready": frozenset({"paused"}), "awaiting": frozenset({"paused"})},
    "unfreeze": {"paused": frozenset({"ready", "awaiting"})},
}


def is_terminal(state: State) -> bool:
    """Return whether a job in this state has finished."""
    return state in TERMINAL


def source_states(writer: Writer) -> frozenset[State]:
    """Return the states from which an operation may transition a job."""
    return frozenset(TRANSITIONS[writer])
