"""The records of a job that resumes after an accident. See ``engine.endings.decision``.

Unfreezing adds nothing to a job's steps, whichever release or SDK does it. The job's next run therefore writes an
``UNFROZEN`` record, from which it counts its new attempts. If it then waits for child jobs that it had spawned before, it
retries those that failed by accident. Each of them gets such a record too, so it does the same for its own. So do its
ancestors, because the same outage may have failed their other children.
"""

import re
from collections.abc import Container, Iterable, Sequence
from itertools import takewhile
from typing import Final

from django_belay.contract.error_entry import ADDED_ATTEMPTS
from django_belay.contract.job import JSON, Job
from django_belay.contract.outcome import (
    ACCIDENT,
    DIFFERENCE,
    FALLBACK_STEP,
    HANDLER_STEP,
    MISMATCH_SCOPE,
    NO_RERUN,
)
from django_belay.records import legacy
from django_belay.records.cleanup import Cancellation
from django_belay.records.reserved import FORCED, UNFROZEN, UNFROZEN_AT_KEY

#: The start of the ``DIFFERENCE`` of a job that a child job's accident has frozen.
CHILD_ACCIDENT: Final = "A child job failed with"
#: The start of the ``DIFFERENCE`` of a job that was frozen before it could repeat a call with an old key.
WAITED_AT_CAP: Final = "It has waited at a cap for over a day"


def get_unfrozen_ms(meta: JSON) -> int:
    """Return the Unix time in milliseconds at which a job was last unfrozen while overdue, or 0.

    The job keeps its ``ready_at``, and so its place in the queue, but statistics count its wait from this time.
    See ``note_unfrozen.sql`` and ``_waiting_since.sql``.
    """
    unfrozen_ms = meta.get(UNFROZEN_AT_KEY) if isinstance(meta, dict) else None
    return unfrozen_ms if isinstance(unfrozen_ms, int) else 0


def has_accident(job: Job) -> bool:
    """Return whether the last of a job's errors is an accident that froze it."""
    match job.errors:
        case [*_, dict(entry)]:
            return entry.get(ACCIDENT) is True
    return False


def has_mismatch(job: Job) -> bool:
    """Return whether the last of a job's errors is a mismatch that froze it."""
    match job.errors:
        case [*_, dict(entry)]:
            return DIFFERENCE in entry and entry.keys().isdisjoint((ACCIDENT, ADDED_ATTEMPTS))
    return False


def describe_early_error(error: BaseException, call: str) -> str:
    """Return the difference of a run that has raised an error before a recorded call."""
    return (
        f"It raised {type(error).__name__} without reaching {call!r}, which an earlier run reached. "
        "The cause may be an outage, or a change to its code or to the data that it reads outside steps."
    )


def is_early_error(difference: str) -> bool:
    """Return whether a difference is such an error, which may go away without a change to the code."""
    return re.match(r"It raised \S+ without reaching ", difference) is not None


def get_handler_step(errors: JSON) -> str | None:
    """Return the step that a job, or a child job, called while handling the last of the job's errors."""
    match errors:
        case [*_, dict(entry)] if isinstance(entry.get(HANDLER_STEP), str):
            return str(entry[HANDLER_STEP])
    return None


def get_fallback_step(errors: JSON) -> str | None:
    """Like ``get_handler_step()``, for a handler that every run returns to."""
    match errors:
        case [*_, dict(entry)] if isinstance(entry.get(FALLBACK_STEP), str):
            return str(entry[FALLBACK_STEP])
    return None


def has_lost_lease(job: Job) -> bool:
    match job.errors:
        case [*_, {"error": "lease_expired"} as entry]:
            return ACCIDENT not in entry
    return False


def is_frozen_by_handler(job: Job) -> bool:
    is_frozen = job.state == "paused" and (job.await_scope or "").startswith(MISMATCH_SCOPE)
    return is_frozen and has_accident(job) and get_handler_step(job.errors) is not None


def is_rerun_refused(errors: JSON) -> bool:
    """Return whether the last of a job's errors says that its failed call, or a child job's, can't run again."""
    match errors:
        case [*_, dict(entry)]:
            return entry.get(NO_RERUN) is True or legacy.needs_review(errors)
    return False


def name_rerun(job: Job) -> str:
    """Return the name of the marker with which a retry by ID continues a frozen job."""
    return f"{FORCED}rerun:{_count_errors(job)}"


def is_rerun(job: Job, names: Container[str]) -> bool:
    """Return whether a running job was retried by its ID after an error that named a handler's step."""
    return get_handler_step(job.errors) is not None and (not has_accident(job) or name_rerun(job) in names)


def name_record(job: Job) -> str:
    """Return the name of the record that says that a job resumes after its last error."""
    return f"{UNFROZEN}{_count_errors(job)}"


def find_record(names: Iterable[str]) -> str | None:
    """Return the latest ``UNFROZEN`` record among the names of a job's records."""
    return max((name for name in names if name.startswith(UNFROZEN)), key=get_number, default=None)


def list_earlier(names: Sequence[str]) -> set[str]:
    """Return the names of the records that precede a job's latest ``UNFROZEN`` record, if it has one."""
    record = find_record(names)
    return set(takewhile(lambda name: name != record, names)) if record else set()


def get_number(record: str) -> int:
    return int(record.removeprefix(UNFROZEN))


def count_failures(job: Job, record: str) -> int:
    """Return how many attempts have failed since a job resumed."""
    return _count_errors(job) - get_number(record)


def _count_errors(job: Job) -> int:
    return Cancellation.latest(job.id, job.errors).number
