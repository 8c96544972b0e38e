"""Freeze a job that would otherwise fail because its code doesn't match its step history.

With ``STRICT_REPLAY = "freeze"``, the code that finds a mismatch marks its exception with the *difference*. That
text names calls but no job or data, so it is the same for all the jobs that one change has broken.
"""

from __future__ import annotations

from itertools import takewhile

from django_belay.contract.error_entry import FROZEN
from django_belay.contract.job import JSON, Job
from django_belay.contract.outcome import DIFFERENCE, Failed, Frozen, Retried

_DIFFERENCE = "_belay_difference"


def note_difference(error: BaseException, difference: str) -> None:
    vars(error).setdefault(_DIFFERENCE, difference)


def find_difference(error: BaseException) -> str | None:
    """Return the difference of an exception, or of one that it wraps, as that of a middleware may."""
    pending, seen = [error], set()
    for one in pending:
        if id(one) not in seen:
            seen.add(id(one))
            if _DIFFERENCE in vars(one):
                return str(vars(one)[_DIFFERENCE])
            pending += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
            pending += [other for other in (one.__cause__, one.__context__) if other is not None]
    return None


def freeze_if_final(outcome: Retried | Failed, error: BaseException, job: Job) -> Retried | Failed | Frozen:
    """Return the outcome of a failed attempt. A job that is frozen gets back the attempts that mismatches took."""
    difference = find_difference(error)
    if difference is None:
        return outcome
    entry = {**outcome.error, DIFFERENCE: difference}
    if isinstance(outcome, Retried):
        return Retried(ready_at=outcome.ready_at, error=entry)
    return Frozen(error={**entry, FROZEN: True}, attempts=min(1 + _count_mismatches(job.errors), job.attempt))


def _count_mismatches(errors: JSON) -> int:
    """Return how many attempts have ended in a mismatch since the job was last frozen."""
    entries = [entry for entry in errors if isinstance(entry, dict)] if isinstance(errors, list) else []
    return sum(DIFFERENCE in entry for entry in takewhile(lambda one: FROZEN not in one, reversed(entries)))
