"""Retry policy v1: the default backoff of both storages, and reclaim's only one (rule 16)."""

from __future__ import annotations

import random
from datetime import timedelta

CAP_S = 60.0
JITTER = 0.25


def retry_delay(attempt: int, *, jitter: float = 0.0) -> timedelta:
    """How long to wait before the attempt after ``attempt`` (1, 2, …): 1 s · 2^(n-1), at most 60 s.

    Args:
        jitter: From 0 to 1; adds up to a quarter of the delay.
    """
    base = min(2.0 ** min(max(attempt, 1) - 1, 10), CAP_S)
    return timedelta(seconds=base * (1 + JITTER * min(max(jitter, 0.0), 1.0)))


def unknown_kind_delay(age: timedelta) -> timedelta:
    """How long a row of an unknown kind is put back for: a tenth of its age, 1 s to 5 min (rule 4)."""
    return max(timedelta(seconds=1), min(age / 10, timedelta(minutes=5)))


class Patience:
    """Delays that double from ``first_s`` to ``cap_s``, each spread by ±25 %."""

    __slots__ = ("_cap_s", "_delay_s", "_first_s")

    def __init__(self, first_s: float, cap_s: float) -> None:
        self._first_s = self._delay_s = first_s
        self._cap_s = cap_s

    def next_s(self) -> float:
        """The delay before the next try."""
        delay = self._delay_s
        self._delay_s = min(delay * 2, self._cap_s)
        return spread(delay)

    def reset(self) -> None:
        """Start again from the first delay."""
        self._delay_s = self._first_s


def spread(delay_s: float) -> float:
    """The delay ±25 % (the contract's jitter of polling)."""
    return delay_s * random.uniform(0.75, 1.25)  # noqa: S311 - spreads load, no secret
