"""Count a branch's first sleep or timeout from ``ctx.first()``, although synchronous branches start one by one."""

from contextvars import ContextVar
from datetime import datetime
from typing import NamedTuple

from django_belay.engine.durable.durable_run import DurableRun


class BranchStart(NamedTuple):
    """The time of a race, and the value of ``Calls.begun`` when its branch was called."""

    time: datetime
    begun: int


branch_start: ContextVar[BranchStart | None] = ContextVar("belay_branch_start", default=None)


def find_start(job_run: DurableRun, *, has_begun: bool) -> datetime | None:
    """Return the time of the race if the caller's durable call, which may have begun, is the first of its branch."""
    start = branch_start.get()
    return start.time if start and start.begun + has_begun == job_run.calls.begun else None


def get_start(job_run: DurableRun) -> datetime:
    """Return the time from which the durable call that has just begun counts."""
    return find_start(job_run, has_begun=True) or job_run.services.clock.now()
