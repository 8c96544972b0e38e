"""What becomes of a new job whose unique key a job of another kind holds.

The contract drops it as a duplicate (§5.2), although its work has not been done. This SDK does that only if the key is
declared as shared. Otherwise it raises ``KeyConflict`` or, if no caller would see that, stores the job as failed.
"""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime

from django_belay.contract.error_entry import named_entry
from django_belay.contract.job import JSON, NewJob
from django_belay.exceptions import KeyConflict


def without_caller(jobs: Iterable[NewJob]) -> list[NewJob]:
    """Return the rows for an insert that no caller waits for."""
    return [replace(job, has_caller=False) if job.own_kinds else job for job in jobs]


def check_holder(job: NewJob, holder_id: int, holder_kind: str, *, now: datetime) -> dict[str, JSON] | None:
    """Return the error to store a job with, without its key, or ``None`` if it is a duplicate of the key's holder.

    Raises:
        KeyConflict: The job is no duplicate, and has a caller.
    """
    # No duplicate is dropped from a workflow, which is rejected as a whole.
    if not job.own_kinds or holder_kind in job.own_kinds or job.workflow_id is not None:
        return None
    # The key may be personal data, so it is left out.
    message = (
        f"The unique key of this {job.kind} job belongs to job {holder_id} of kind {holder_kind}. Give each kind "
        'its own key. If only one of them should run, declare the key as Shared(key, across="kinds").'
    )
    if job.has_caller:
        raise KeyConflict(message)
    return named_entry("key_conflict", attempt=0, at=now, detail=message)
