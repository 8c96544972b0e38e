"""The record with which an operator lets one job continue past a divergence.

A divergence is identified by its difference, without the numbers of calls, as the groups of frozen jobs are. A worker
reads the record only in ``StepRecords.diverge()``, so it has no effect on any other check of a run.
"""

from typing import Any, Final

from django_belay.contract.outcome import DIFFERENCE, hash_difference
from django_belay.records.legacy import has_needed_review
from django_belay.records.reserved import ACCEPTED
from django_belay.records.unfreezing import WAITED_AT_CAP, get_handler_step, has_mismatch

#: A job would repeat a finished call after a difference that starts with the first text or ends with the second.
#: Frozen jobs have these texts in their errors, so never reword them.
WAITED_IN_TRANSACTION: Final = "It waited inside atomic()"
REPLACED_CALL: Final = "where an earlier run made a different call."
#: Part of the difference after a lost callback. Accepting that skips no call.
LOST_CALLBACK: Final = "committed, but its on_commit() callback"

_ERROR_TYPE: Final = "django_belay.exceptions.ReplayDiverged"


def describe_reused_name(name: str) -> str:
    return f"It used the step name {name!r} twice in one run, and got the first step's result."


def name_record(difference: str) -> str:
    return ACCEPTED + hash_difference(difference)


def find_divergence(job: Any) -> str | None:
    """Return the difference of the divergence that has frozen a row or a model instance, if one has."""
    is_frozen = job.state == "paused" and has_mismatch(job) and job.errors[-1].get("type") == _ERROR_TYPE
    is_frozen = is_frozen and not str(job.errors[-1][DIFFERENCE]).startswith(WAITED_AT_CAP)
    return str(job.errors[-1][DIFFERENCE]) if is_frozen else None


def find_refusal(job: Any) -> str | None:
    """Return why an operator can't accept a job's divergence, or ``None`` if they can."""
    difference = find_divergence(job)
    if difference is None:
        return "it is not frozen by a divergence"
    if LOST_CALLBACK in difference:
        return None
    if has_needed_review(job) or any(get_handler_step([entry]) for entry in job.errors):
        return "the calls that followed one of its errors may have undone its work"
    if difference.startswith(WAITED_IN_TRANSACTION) or difference.endswith(REPLACED_CALL):
        return "continuing may repeat a finished call"
    return None
