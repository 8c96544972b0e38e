"""Fencing checks, which stop a stale attempt from overwriting a job that was claimed again (§6, §7)."""

from datetime import datetime
from typing import Protocol

from django_belay.contract.state import State


class Fence(Protocol):
    """The attempt number and lease holder seen when a job was claimed or its lease was found expired."""

    @property
    def attempt(self) -> int: ...

    @property
    def leased_by(self) -> str | None: ...


def is_held(fence: Fence, *, state: State, attempt: int, leased_by: str | None) -> bool:
    """Return whether a job with these column values is still running under the fence's lease.

    The attempt number alone is not enough, because a job that snoozes or waits for a signal reuses it.
    """
    return state == "running" and attempt == fence.attempt and leased_by == fence.leased_by


def is_lease_expired(lease_until: datetime | None, now: datetime) -> bool:
    """Return whether a running job's lease has expired. A missing lease counts as expired."""
    return lease_until is None or lease_until <= now
