"""Check state transitions against the contract's table (§4)."""

from django_belay.contract.state import TRANSITIONS, State, Writer


def may_write(writer: Writer, before: State, after: State) -> bool:
    """Return whether the operation may move a job from ``before`` to ``after``."""
    return after in TRANSITIONS[writer].get(before, frozenset())
