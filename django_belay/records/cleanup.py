"""The records and the job that let a cancelled job's cleanup code run. Only this SDK writes and reads them.

The contract cancels a job that is not running at once (§8.6), so a separate *cleanup job* replays it. Another
runs the compensations of a cancelled or failed job. A job can be retried and cancelled again, so each cancellation
is numbered by its entry in the job's ``errors``.

Keep this module in sync with ``_cancellation.sql``, ``_needs_cleanup.sql`` and ``find_prunable.sql``.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple

from django_belay.contract.actions import Cancel
from django_belay.contract.envelope import decode_or_opaque
from django_belay.contract.error_entry import is_dismissed
from django_belay.contract.job import JSON, Job, NewJob, Step
from django_belay.contract.state import is_terminal
from django_belay.records.deadlines import has_missed_deadline, with_deadline
from django_belay.records.lines import join_line
from django_belay.records.reserved import CLEANUP, SPAWN
from django_belay.records.step_history import read_value

#: The step that marks a job as having cleanup code. A suffix names a step that the code is in.
NEEDED: Final = CLEANUP + "needed"
#: The step that precedes the first durable call of the cleanup. Its value is the cancellation's number.
STARTED: Final = CLEANUP + "started"
#: The prefix under which 1.5 and earlier kept the handled exceptions of ``ctx.step()`` calls, for a cleanup job.
ERROR: Final = CLEANUP + "error:"
#: The prefix of the steps that say how far a job with cleanup code got, where no other record does.
REACHED: Final = CLEANUP + "reached:"
#: The step that shows that the cleanup began in code that was interrupted and that a replay would run to its end.
INTERRUPTED: Final = CLEANUP + "interrupted"
#: The step that shows that the job failed after its own handler had called steps. See ``handled_error``.
UNDONE: Final = CLEANUP + "undone"
#: The prefix of a ``FORCED`` marker that a frozen job holds back until it is retried. A cleanup job applies it too.
HELD: Final = CLEANUP + "held:"
#: The step that precedes the first compensation. Its value is the cancellation's number.
COMPENSATING: Final = CLEANUP + "compensating"
#: The step of a job that a fork has replaced. Its value is the fork's ID.
REPLACED: Final = CLEANUP + "replaced"
#: A job that has one of these steps cannot be retried, because its history no longer describes its work.
CLEANED_UP: Final = (STARTED, COMPENSATING, REPLACED)
#: The steps after which a job's new children belong to its cleanup.
CLEANUP_STARTS: Final = (STARTED, COMPENSATING)
#: The steps that prevent a retry in a group.
NOT_RESUMABLE: Final = (*CLEANED_UP, UNDONE)
#: The end of the unique key of a cleanup job that runs compensations instead of replaying the job.
_ABORT: Final = ":abort"
_HANDLED: Final = CLEANUP + "handled:"
#: The reasons with which a cleanup job that has nothing to do cancels itself.
RETRIED_REASON: Final = "the job was retried"
REPLACED_REASON: Final = "replaced by a fork"
#: Erasing a cleanup job keeps these, so that it doesn't change whether the job had work to do.
IDLE_REASONS: Final = (RETRIED_REASON, REPLACED_REASON)


class Cancellation(NamedTuple):
    """One cancellation of a job or, for its compensations, one final failure."""

    job_id: int
    number: int

    @classmethod
    def latest(cls, job_id: int, errors: JSON) -> Cancellation:
        """Return the cancellation that added the last of a job's errors."""
        match errors:
            case [_, {"omitted": int(omitted)}, *_]:
                return cls(job_id, len(errors) + omitted - 1)
        return cls(job_id, len(errors) if isinstance(errors, list) else 0)

    @classmethod
    def handled_by(cls, kind: str, unique_key: str | None) -> Cancellation | None:
        """Return the cancellation that a job cleans up after, or ``None`` if it is not a cleanup job."""
        match = re.fullmatch(f"{re.escape(CLEANUP)}([0-9]+):([0-9]+)({_ABORT})?", unique_key or "")
        return cls(int(match[1]), int(match[2])) if match and kind.startswith(CLEANUP) else None

    def continues(self, started: JSON, errors: JSON) -> bool:
        """Return whether a cleanup whose ``STARTED`` step has the value ``started`` belongs to this cancellation.

        Another SDK reclaims a job despite its cancel flag (§6), which adds an error before the cancellation.
        """
        end = self.latest(self.job_id, errors).number + 1
        return started <= self.number and all(
            entry.get("error") == "lease_expired" and "reason" not in entry
            for entry in errors[started - end : self.number - end]
        )

    @property
    def key(self) -> str:
        """The unique key of the cleanup job."""
        return f"{CLEANUP}{self.job_id}:{self.number}"

    @property
    def handled_step(self) -> str:
        """The step that shows that the cleanup has finished or has its own job."""
        return f"{_HANDLED}{self.number}"

    @property
    def abort_key(self) -> str:
        """The unique key of the cleanup job that runs the compensations."""
        return self.key + _ABORT

    @property
    def abort_step(self) -> str:
        """The step that shows that the compensations have their own job, or were all withdrawn."""
        return self.handled_step + _ABORT


def list_cleanup_keys(job_id: int, names: Iterable[str]) -> list[str]:
    """Return the unique keys that the cleanup jobs of all of a job's aborts have, given the names of its records."""
    return [f"{CLEANUP}{job_id}:{name.removeprefix(_HANDLED)}" for name in names if name.startswith(_HANDLED)]


def find_current_keys(job_id: int, errors: JSON, steps: Sequence[Step]) -> tuple[str, str]:
    """Return the unique keys of the cleanup jobs that can run: the one that replays, and the one that compensates.

    They belong to the latest abort, unless an earlier one's have started. Another SDK can retry such a job (§8.6). It
    then stops again at once, and the cleanup jobs of that abort cancel themselves.
    """
    values = {
        step.name: read_value(step)
        for step in steps
        if step.name in (STARTED, COMPENSATING) or step.name.startswith(_HANDLED)
    }
    numbers = {name: value for name, value in values.items() if isinstance(value, int)}  # Unless erased.
    latest = Cancellation.latest(job_id, errors)
    # Reclaims can add errors between the start of a cleanup and the cancellation. See ``continues()``.
    later = (
        Cancellation(job_id, number) for number in range(numbers.get(STARTED, latest.number), latest.number)
    )
    replayed = next((one for one in later if one.handled_step in numbers), latest)
    return replayed.key, Cancellation(job_id, numbers.get(COMPENSATING, latest.number)).abort_key


def find_own_children(steps: Sequence[Step]) -> set[int] | None:
    """Return the children that a job had spawned before its cleanup started, or ``None`` if that has not started.

    Any other child is the cleanup's. A cleanup job's children have the original as their parent, whose history
    doesn't list them.
    """
    if not any(step.name in CLEANUP_STARTS for step in steps):
        return None
    earlier = takewhile(lambda step: step.name not in CLEANUP_STARTS, steps)
    values = (decode_or_opaque(step.value) for step in earlier if step.name.startswith(SPAWN))
    return {pk for value in values if isinstance(value, list) for pk in value}


def is_spared(action: Cancel, state: str, unique_key: str | None) -> bool:
    """Return whether a cancellation leaves a job alone because it is frozen or a cleanup job."""
    return action.automatic and (state == "paused" or (unique_key or "").startswith(CLEANUP))


def is_abort_step(name: str) -> bool:
    """Return whether a record is the ``abort_step`` of a cancellation."""
    return name.startswith(CLEANUP) and name.endswith(_ABORT)


def is_compensating(job: Any) -> bool:
    """Return whether a job, which may be a row or a model, is a cleanup job that runs compensations."""
    return bool(job.kind.startswith(CLEANUP) and (job.unique_key or "").endswith(_ABORT))


def is_settled(job: Job) -> bool:
    """Return whether a job has finished, and nobody is expected to retry it."""
    if job.kind.startswith(CLEANUP) and not is_unfinished_cleanup(job.kind, job.state, job.errors):
        return is_terminal(job.state)
    return job.state == "succeeded" or (is_terminal(job.state) and is_dismissed(job.errors))


def is_unfinished_cleanup(kind: str, state: str, errors: JSON) -> bool:
    """Return whether a job is a cleanup job that has stopped without doing its work, even if that is dismissed.

    ``_is_unfinished_cleanup.sql``, ``belay_x_jobs_owed_cleanup_idx.sql`` and ``queries.last_error.HadWork`` repeat this.
    """
    match state, errors:
        case "cancelled", [*_, {"reason": reason}] if reason in IDLE_REASONS:
            return False
    return kind.startswith(CLEANUP) and state in ("failed", "cancelled")


def can_dismiss(job: Any) -> bool:
    """Return whether ``Dismiss`` changes a job, which may be a row or a model. ``dismiss_jobs.sql`` repeats this."""
    if job.state == "cancelled":
        return bool(job.kind.startswith(CLEANUP) or has_missed_deadline(job.state, job.errors))
    return bool(job.state == "failed")


def build_cleanup_job(job: Job) -> NewJob:
    """Return the cleanup job for a cancelled job."""
    usd, tokens = job.budget_usd_micros, job.budget_tokens
    row = NewJob(
        kind=CLEANUP + job.kind,
        queue=job.queue,
        input=job.input if isinstance(job.input, dict) else {},
        meta=with_deadline(job.meta, None, job.inserted_at),  # Work must be undone however late.
        priority=job.priority,
        max_attempts=job.max_attempts,
        partition_key=job.partition_key,
        unique_key=Cancellation.latest(job.id, job.errors).key,
        unique_mode="always",
        # An exceeded budget leaves a negative amount, so that no step starts.
        budget_usd_micros=None if usd is None else usd - job.spent_usd_micros,
        budget_tokens=None if tokens is None else tokens - job.spent_tokens,
    )
    return join_line(row)
