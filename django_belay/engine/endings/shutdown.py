"""End a job that has a single attempt, if a shutdown interrupts its code. Any other job is released (§7)."""

from typing import Final

from django_belay.contract.error_entry import named_entry
from django_belay.engine.endings.accidents import LEASE_EXPIRED
from django_belay.engine.endings.decision import Ending
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.records.reserved import CLEANUP

_DETAIL: Final = "Its worker shut down before it finished. It has max_attempts=1, so it does not start again."


def find_ending(run: Run, services: Services) -> Ending | None:
    """Return the ending of a crash for a job that a shutdown has stopped midway, unless it may start again."""
    job, definition = run.job, run.definition
    if not run.is_midway or job.attempt < job.max_attempts:
        return None
    if definition.extension or job.kind.startswith(CLEANUP):
        return None
    # An operator's retry raises the row's max_attempts.
    if 1 not in (job.max_attempts, definition.options.max_attempts or services.options.max_attempts):
        return None
    now = services.clock.now()
    return Ending(failure=named_entry(LEASE_EXPIRED, attempt=job.attempt, at=now, detail=_DETAIL))
