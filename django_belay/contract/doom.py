"""Recognize the workflow jobs that were cancelled because a dependency did not succeed."""

from typing import Final

from django_belay.contract.job import Job

#: The reason recorded when a workflow job is cancelled because a dependency did not succeed.
DOOMED: Final = "dependency_failed"


def is_doomed(job: Job) -> bool:
    """Return whether the job was cancelled automatically because a dependency did not succeed."""
    match job.errors:
        case [*_, {"reason": str(reason)}]:
            return job.state == "cancelled" and reason == DOOMED
    return False
