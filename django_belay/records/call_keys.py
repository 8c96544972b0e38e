"""The records that let an unfinished ``@step`` call keep its idempotency key when a deployment moves it.

A key is derived from the job and a *slot*. A call's slot is its own name, such as ``charge#1``, unless the call has
moved or another call has that slot. A ``KeyClaim`` says which call has a slot, and the latest claim counts. It is stored
before the key is used: in the declaration of the call's undo, or else in a record of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Iterator
from typing import Final, NamedTuple

from django_belay.contract.job import Step
from django_belay.records.reserved import CALL_KEY, UNDO
from django_belay.records.step_history import read_value

#: The key of the claim in a record's value.
CLAIM_KEY: Final = "claim"


class KeyClaim(NamedTuple):
    """A call and its slot.

    Attributes:
        scope: The path of the step or task that made the call.
        digest: A hash of the step's name, the arguments and the number of equal calls in the scope so far.
    """

    call: str
    slot: str
    scope: str = ""
    digest: str = ""


def read_claim(step: Step) -> KeyClaim | None:
    value = read_value(step) if step.name.startswith((CALL_KEY, UNDO)) else None
    return KeyClaim(*value[CLAIM_KEY]) if isinstance(value, dict) and CLAIM_KEY in value else None


def iter_superseded(steps: Iterable[Step], calls: Collection[str], finished: Container[str]) -> Iterator[str]:
    """Yield the former names of moved calls: those without a result whose slot went to another of ``calls``."""
    slots: dict[str, str] = {}
    for claim in filter(None, map(read_claim, steps)):
        if claim.call in calls:
            slots.pop(claim.call, None)  # Keep the calls in the order of their latest claims.
            slots[claim.call] = claim.slot
    # A worker of an earlier release can finish a call under its former name, without claiming the slot again.
    holders = {slots[call]: call for call in sorted(slots, key=finished.__contains__)}
    return (call for call, slot in slots.items() if holders[slot] != call and call not in finished)
