"""How debounced jobs are stored. Only this SDK enqueues them, but any SDK can run them.

A *call* is a ``held`` row with a ``DEBOUNCE_NEXT`` key and no unique mode, so that inserting it locks nothing. Once it is
committed, it is merged into its key's waiting job or becomes that job. A key has at most two unfinished jobs:

- The *current* job holds the ``DEBOUNCE_CURRENT`` unique key, and is the only one that workers can claim. It takes calls
  until it starts.
- The *next* job takes the calls after that. It holds the ``DEBOUNCE_NEXT`` unique key, and stays ``held`` until the
  current job has finished.

PostgreSQL applies the same rules in ``merge_calls.sql``.
"""

import hashlib
from dataclasses import replace
from datetime import datetime, timedelta
from typing import TypeGuard

from django_belay.contract.job import JSON, NewJob
from django_belay.records.reserved import DEBOUNCE_CURRENT, DEBOUNCE_NEXT, DELAYS_KEY


def make_call(job: NewJob, key: str, *, delay: float, max_delay: float | None) -> NewJob:
    """Return the row of a call. Each kind has its own keys."""
    digest = hashlib.sha256(f"{job.kind}\0{key}".encode()).hexdigest()[:32]
    meta = {**job.meta, DELAYS_KEY: {"delay": delay, "max_delay": max_delay}}
    return replace(job, state="held", unique_key=DEBOUNCE_NEXT + digest, meta=meta)


def is_next(unique_key: str | None) -> TypeGuard[str]:
    """Return whether a key belongs to a call or to a next job."""
    return unique_key is not None and unique_key.startswith(DEBOUNCE_NEXT)


def is_debounced(unique_key: str | None) -> TypeGuard[str]:
    return unique_key is not None and unique_key.startswith((DEBOUNCE_CURRENT, DEBOUNCE_NEXT))


def current_key(unique_key: str) -> str:
    """Return the key of the current job, given either of the two keys."""
    return DEBOUNCE_CURRENT + unique_key.partition(":")[2]


def next_key(unique_key: str) -> str:
    """Return the key of the next job, given either of the two keys."""
    return DEBOUNCE_NEXT + unique_key.partition(":")[2]


def get_due_time(delays: JSON, *, first_call_at: datetime, now: datetime) -> datetime:
    """Return when a waiting job is due after a call with these delays. The time may be in the past."""
    quiet_at = now + timedelta(seconds=delays["delay"])
    if delays["max_delay"] is None:
        return quiet_at
    return min(quiet_at, first_call_at + timedelta(seconds=delays["max_delay"]))
