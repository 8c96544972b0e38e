"""Check state transitions against the contract's table (§4)."""

from typing import Final, Literal

from django_belay.contract.state import State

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


def source_states(writer: Writer) -> frozenset[State]:
    """Return the states from which an operation may transition a job."""
    return frozenset(TRANSITIONS[writer])


def may_write(writer: Writer, before: State, after: State) -> bool:
    """Return whether the operation may move a job from ``before`` to ``after``."""
    return after in TRANSITIONS[writer].get(before, frozenset())
