"""What a job's code sees of its ``meta``.

Budgets, deadlines, tags and replacing calls keep their state there. The caller has not passed it, and a retry or
tagging can change it between two runs.
"""

from typing import Final

from django_belay.contract.job import JSON
from django_belay.records.arguments import without_details
from django_belay.records.reserved import (
    ADDED_KEY,
    ALL_SCHEMAS_KEY,
    ANCESTORS_KEY,
    DEADLINE_KEY,
    SERIAL_HOLD_KEY,
    SERIAL_TURN_KEY,
    SHARED_KEY,
    SUCCESSION_KEY,
    TAGS_KEY,
    UNCHECKED_KEY,
    UNDOING_KEY,
)

_STATE: Final = frozenset(
    {
        ADDED_KEY,
        ALL_SCHEMAS_KEY,
        DEADLINE_KEY,
        SERIAL_HOLD_KEY,
        SERIAL_TURN_KEY,
        SUCCESSION_KEY,
        TAGS_KEY,
        UNCHECKED_KEY,
        UNDOING_KEY,
    }
)
_STATE_AND_BUDGETS: Final = _STATE | {ANCESTORS_KEY, SHARED_KEY}


def get_own_meta(meta: JSON, *, with_budgets: bool) -> JSON:
    """Return ``ctx.meta``. ``with_budgets`` keeps the keys of shared budgets, which releases up to 1.5 showed."""
    meta, unseen = without_details(meta), _STATE if with_budgets else _STATE_AND_BUDGETS
    if not isinstance(meta, dict) or unseen.isdisjoint(meta):
        return meta
    if ADDED_KEY in meta:  # The earlier runs didn't see it.
        unseen |= {SHARED_KEY}
    return {key: value for key, value in meta.items() if key not in unseen}
