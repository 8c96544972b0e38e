"""Freeze a job that would otherwise fail because its code doesn't match its step history.

The code that finds a mismatch marks its exception with the *difference*. That text names calls but no job or data, so it
is the same for all the jobs that one change has broken.

A ``StepMismatch`` is retried as often as any error, because another worker may have the right code. But each retry
raises ``max_attempts``, or a crash after the rollback could take the job's last attempt. With ``max_attempts=3``,
attempts 1 and 2 raise it to 5. Attempt 3 freezes the job and is given back, so that three attempts remain.
"""

from dataclasses import replace

from django_belay.contract.error_entry import ADDED_ATTEMPTS
from django_belay.contract.job import JSON, Job
from django_belay.contract.outcome import DIFFERENCE, Failed, Frozen, Retried

_DIFFERENCE = "_belay_difference"


def note_difference(error: BaseException, difference: str) -> None:
    vars(error).setdefault(_DIFFERENCE, difference)


def find_difference(error: BaseException) -> str | None:
    mismatch = find_mismatch(error)
    return None if mismatch is None else str(vars(mismatch)[_DIFFERENCE])


def find_mismatch(error: BaseException) -> BaseException | None:
    """Return the exception that has a difference: this one, or one that it wraps, as that of a middleware may."""
    pending, seen = [error], set()
    for one in pending:
        if id(one) not in seen:
            seen.add(id(one))
            if _DIFFERENCE in vars(one):
                return one
            pending += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
            pending += [other for other in (one.__cause__, one.__context__) if other is not None]
    return None


def classify_mismatch(outcome: Retried | Failed, difference: str, job: Job) -> Retried | Frozen:
    """Return the outcome that replaces the ordinary one for an attempt that found a difference."""
    entry, added = {**outcome.error, DIFFERENCE: difference}, _count_added_attempts(job.errors)
    if isinstance(outcome, Retried) and outcome.adds_attempt:  # It may be an outage, so retry_for applies.
        return replace(outcome, error={**entry, ADDED_ATTEMPTS: added})
    if isinstance(outcome, Failed) or job.attempt >= job.max_attempts - added:
        return Frozen(error=entry)
    return Retried(ready_at=outcome.ready_at, error={**entry, ADDED_ATTEMPTS: added + 1}, adds_attempt=True)


def _count_added_attempts(errors: JSON) -> int:
    for entry in reversed(errors if isinstance(errors, list) else []):
        if isinstance(entry, dict) and DIFFERENCE in entry:
            added = entry.get(ADDED_ATTEMPTS)
            return added if isinstance(added, int) else 0
    return 0
