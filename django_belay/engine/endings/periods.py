"""The period for which ``retry_for`` retries a job or a step.

Each failure that is retried stores the period's start as ``FAILING_SINCE``, in the job's error entry or the step's
``$retry:`` record, and the next failure reads it there. The failure that ends a job stores none, so a retry by an
operator or an unfreeze starts a new period.

A job's retry also raises its ``max_attempts``, which leaves that number to crashes and mismatches. With
``max_attempts=3``, a job that has raised ten exceptions is at attempt 11 of 13.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import NamedTuple

from django_belay.contract.error_entry import ADDED_ATTEMPTS, FAILING_SINCE, list_entries
from django_belay.contract.job import JSON, Job, Step
from django_belay.contract.outcome import ACCIDENT
from django_belay.records.crashes import has_died
from django_belay.records.step_history import has_progressed

#: Without this, a backoff of zero would call a failing service and store an error as fast as it can for hours.
MIN_DELAY = timedelta(seconds=1)


class Period(NamedTuple):
    """A period at the time of a failure."""

    since: datetime
    left: timedelta

    @classmethod
    def measure(cls, retry_for: float, since: datetime | None, now: datetime) -> Period:
        since = since or now
        return cls(since, timedelta(seconds=retry_for) - (now - since))

    def has_room(self, requested: timedelta | None) -> bool:
        """Return whether there is time for another attempt. A delay that the error requests is never shortened."""
        return self.left > timedelta(0) and (requested or self.left) <= self.left

    def fit(self, delay: timedelta) -> timedelta:
        """Shorten a backoff, so that the last attempt is made when the period ends."""
        return max(min(delay, self.left), MIN_DELAY)


def find_failure(job: Job) -> Mapping[str, JSON] | None:
    """Return the error entry of a job's last exception, if ``retry_for`` has retried it."""
    for entry in reversed(list_entries(job.errors)):
        if FAILING_SINCE in entry:
            return entry
        if ACCIDENT in entry or not (has_died(entry) or ADDED_ATTEMPTS in entry):
            break
    return None


def find_start(failure: Mapping[str, JSON], records: Iterable[Step]) -> datetime | None:
    """Return the start of a failure's period, unless the job has since finished a step or begun to wait."""
    if has_progressed(records, since=datetime.fromisoformat(failure["at"])):
        return None
    return datetime.fromisoformat(failure[FAILING_SINCE])
