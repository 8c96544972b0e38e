"""Lines of jobs that run one at a time. Only this SDK adds jobs to a line, but any SDK can run them.

A job joins its line as a ``held`` row, so inserting it locks nothing. The line *advances* after every insert, retry
and finish: if no job has the turn, the first held job becomes ``ready``. It keeps the turn until it finishes.

A debounced job's line has at most two jobs, because its calls are merged (see :mod:`.debounce`). A serial job's
line has any number. Its key is in ``meta``, because a child job needs its unique key for the spawn (§8.4). If a
serial job fails or is cancelled, the line waits for its cleanup jobs, which go first. The jobs that wait for a unique
key form a third kind of line (see :mod:`.succession`).

Keep this module in sync with ``_first_in_line.sql``, ``_rank_in_line.sql`` and ``belay_x_jobs_line_idx.sql``.
"""

import hashlib
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final, TypeGuard

from django_belay.contract.job import JSON, Job, NewJob
from django_belay.records.debounce import is_debounced, is_next, next_key
from django_belay.records.reserved import (
    CLEANUP,
    SERIAL_ANCESTOR_KEY,
    SERIAL_HOLD_KEY,
    SERIAL_KEY,
    SERIAL_TURN_KEY,
    SUCCESSOR,
)

#: The ranks in a serial line. Jobs of the same rank are ordered by ID.
HAS_TURN, CLEANS_UP, WAITS = range(3)
#: Distinguishes the names of serial lines from the unique keys that name debounced ones.
SERIAL_LINE: Final = f"{SERIAL_KEY}:"


def get_serial_key(meta: JSON) -> str | None:
    key = meta.get(SERIAL_KEY) if isinstance(meta, dict) else None
    return key if isinstance(key, str) else None


def holds_turn(meta: JSON) -> bool:
    """Return whether an accident freezes a job in order to keep its turn."""
    return get_serial_key(meta) is not None and meta.get(SERIAL_HOLD_KEY) is True


def successor_key(key: str) -> str:
    """Return the unique key of a job that waits for ``key``, which is also the name of its line."""
    return SUCCESSOR + digest_key(key)


def is_successor(unique_key: str | None) -> TypeGuard[str]:
    return unique_key is not None and unique_key.startswith(SUCCESSOR)


def get_line(unique_key: str | None, serial_key: str | None) -> str | None:
    """Return the name of a job's line, if it has one."""
    if serial_key is not None:
        return SERIAL_LINE + serial_key
    if is_successor(unique_key):
        return unique_key
    return next_key(unique_key) if is_debounced(unique_key) else None


def get_rank(state: str, kind: str) -> int:
    """Return the rank of an unfinished serial job."""
    if state != "held":
        return HAS_TURN
    return CLEANS_UP if kind.startswith(CLEANUP) else WAITS


def must_rejoin(unique_key: str | None, serial_key: str | None) -> bool:
    """Return whether a finished job has to wait for its turn if it is retried."""
    return serial_key is not None or is_next(unique_key) or is_successor(unique_key)


def digest_key(key: str) -> str:
    """Return the stored form of a serial key, which all kinds share."""
    return hashlib.sha256(key.encode()).hexdigest()[:32]


def join_line(job: NewJob) -> NewJob:
    """Return the row to insert for a job whose ``meta`` may have a serial key."""
    return job if get_serial_key(job.meta) is None else replace(job, state="held")


def get_due_at(job: Job) -> datetime:
    """Return when a job became due, which for a serial job may be long before it got its turn.

    Giving it the turn sets ``ready_at``, so that the wait doesn't count as its queue's lag, and notes the old and the
    new value in ``meta``. Any other ``ready_at`` is from a later change, such as a reschedule. ``release_first_jobs.sql``
    writes the same note.
    """
    due_at = job.ready_at or job.inserted_at
    match job.meta.get(SERIAL_TURN_KEY) if isinstance(job.meta, dict) else None:
        case [int(due_ms), int(turn_ms)] if abs(due_at.timestamp() * 1000 - turn_ms) < 1:
            due_at -= timedelta(milliseconds=turn_ms - due_ms)
    return max(due_at, job.inserted_at)


def may_have_turn(job: Job) -> bool:
    """Return whether a job or one of its ancestors is serial, so that a line may be waiting for it."""
    return isinstance(job.meta, dict) and (SERIAL_KEY in job.meta or SERIAL_ANCESTOR_KEY in job.meta)
