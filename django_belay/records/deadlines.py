"""How a job's deadline is stored. ``engine/deadlines.py`` enforces it.

It is in the job's ``meta``, in milliseconds: ``{"at": 1800000900000, "after": 900000}``. It has ``after`` only if it was
given as a duration. Keep this module in sync with ``belay_x_jobs_deadline_idx.sql``.
"""

from datetime import UTC, datetime, timedelta
from typing import Final

from django_belay.contract.actions import NewDeadline
from django_belay.contract.error_entry import get_automatic_reason
from django_belay.contract.job import JSON
from django_belay.records.reserved import CLEANUP, DEADLINE_KEY

#: The reason with which an overdue job and its descendants are cancelled, and the error that ``on_failure`` gets.
DEADLINE: Final = "deadline"

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)
_MAX_MS: Final = (datetime(9999, 1, 1, tzinfo=UTC) - _EPOCH) // _MS


def encode_deadline(deadline: datetime | timedelta, due_at: datetime) -> dict[str, int]:
    """Return what to store for a deadline. A duration counts from ``due_at``."""
    if isinstance(deadline, datetime):
        return {"at": min(max((deadline - _EPOCH) // _MS, 0), _MAX_MS)}
    after = deadline // _MS
    return {"at": min((due_at - _EPOCH) // _MS + after, _MAX_MS), "after": after}


def get_deadline_ms(meta: JSON) -> int | None:
    if not isinstance(meta, dict) or DEADLINE_KEY not in meta:
        return None
    match meta[DEADLINE_KEY]:
        case {"at": int(at)} if 0 <= at <= _MAX_MS:
            return at
    return None


def get_deadline(meta: JSON) -> datetime | None:
    at = get_deadline_ms(meta)
    return None if at is None else _EPOCH + at * _MS


def get_duration(meta: JSON) -> timedelta | None:
    """Return the duration that a job's deadline was given as, if any."""
    after = None if get_deadline_ms(meta) is None else meta[DEADLINE_KEY].get("after")
    return after * _MS if isinstance(after, int) else None


def is_overdue(meta: JSON, now: datetime) -> bool:
    deadline = get_deadline(meta)
    return deadline is not None and deadline <= now


def with_deadline(meta: JSON, deadline: datetime | timedelta | None, due_at: datetime) -> dict[str, JSON]:
    """Return a job's ``meta`` with another deadline, or without one."""
    others = {key: meta[key] for key in meta if key != DEADLINE_KEY} if isinstance(meta, dict) else {}
    return others if deadline is None else {**others, DEADLINE_KEY: encode_deadline(deadline, due_at)}


def renew_deadline(meta: JSON, kind: str, deadline: NewDeadline | None, now: datetime) -> JSON:
    """Return the ``meta`` of a job that an action resumes. ``set_deadline.sql`` repeats this."""
    if deadline is None or kind.startswith(CLEANUP) or not isinstance(meta, dict):
        return meta
    is_kept = deadline.if_overdue and not is_overdue(meta, now)
    return meta if is_kept else with_deadline(meta, deadline.value, now)


def has_missed_deadline(state: str, errors: JSON) -> bool:
    """Return whether a job was cancelled because of its deadline or an ancestor's."""
    return state == "cancelled" and get_automatic_reason(errors) == DEADLINE
