"""Delays for job retries, unknown job kinds and polling loops."""

import random
from datetime import timedelta

CAP_S = 60.0
JITTER = 0.25


def retry_delay(attempt: int, *, jitter: float = 0.0) -> timedelta:
    """Return the default backoff after an attempt: 1 second, doubling per attempt up to 60 seconds.

    ``jitter``, from 0 to 1, adds up to 25%, so the longest delay is 75 seconds. Reclaimed jobs always use
    this delay, even if they define their own backoff.
    """
    base = min(2.0 ** min(max(attempt, 1) - 1, 10), CAP_S)
    return timedelta(seconds=base * (1 + JITTER * min(max(jitter, 0.0), 1.0)))


def unknown_kind_delay(age: timedelta) -> timedelta:
    """Return how long to snooze a job of an unknown kind: a tenth of its age, from 1 second to 5 minutes."""
    return max(timedelta(seconds=1), min(age / 10, timedelta(minutes=5)))


def foreign_step_delay(age: timedelta) -> timedelta:
    """Return how long to snooze a job that another SDK must resume: from 1 to 30 seconds, with jitter.

    The cap is low because that SDK may lose several claims before it gets the job. The jitter keeps the due
    time from always falling just before the same worker's poll.
    """
    return timedelta(seconds=add_jitter(min(unknown_kind_delay(age).total_seconds(), 30.0)))


class ExponentialBackoff:
    """A sequence of delays that double from ``first_s`` up to ``cap_s``, with ±25% jitter."""

    __slots__ = ("_cap_s", "_delay_s", "_first_s")

    def __init__(self, first_s: float, cap_s: float) -> None:
        self._first_s = self._delay_s = first_s
        self._cap_s = cap_s

    def next_s(self) -> float:
        """Return the next delay in seconds."""
        delay = self._delay_s
        self._delay_s = min(delay * 2, self._cap_s)
        return add_jitter(delay)

    def reset(self) -> None:
        """Start again from the first delay."""
        self._delay_s = self._first_s


def add_jitter(delay_s: float) -> float:
    """Return the delay adjusted by a random ±25%."""
    return delay_s * random.uniform(0.75, 1.25)  # noqa: S311 - not used for security
