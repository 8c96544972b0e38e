"""Job states (§4)."""

from typing import Final, Literal, get_args

State = Literal["ready", "running", "awaiting", "held", "paused", "succeeded", "failed", "cancelled"]

STATES: Final[tuple[State, ...]] = get_args(State)
TERMINAL: Final[frozenset[State]] = frozenset({"succeeded", "failed", "cancelled"})
INCOMPLETE: Final[frozenset[State]] = frozenset(STATES) - TERMINAL
#: What people call the stored state ``paused``. A queue or a schedule is "paused" too, and means something else.
FROZEN: Final = "frozen"


def is_terminal(state: State) -> bool:
    """Return whether a job in this state has finished."""
    return state in TERMINAL


def format_state(state: str) -> str:
    """Return a state's name in text that people read. Machine-readable output has the stored state."""
    return FROZEN if state == "paused" else state


def to_stored_state(name: str) -> str:
    """Return the stored state for either of its names. Any other text is returned as it is."""
    return "paused" if name == FROZEN else name
