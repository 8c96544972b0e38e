"""The reasons for which a retry or an unfreeze is refused, and for which an action on a group skips a job."""

from collections.abc import Sequence
from typing import Final

#: The starts of the reasons to refuse a retry. Journals store the reasons, and ``Controlled.code`` reads their starts.
UNDONE_REASON: Final = "its work was undone"
HANDLER_REASON: Final = "its exception handler"
ERASED_REASON: Final = "the payload was erased"
UNCONFIRMED_REASON: Final = "a call has had no result for over a day"
OVERDUE_REASON: Final = "its deadline has passed, so it needs a new deadline or none"
SUPERSEDED_REASON: Final = "a newer call replaced it before it started, so enqueue it again instead"
CANCELLED_AGAIN: Final = "a dependency is still failed or cancelled"
#: The starts of the reasons to skip a job of a group.
ANCESTOR_REASON: Final = "the compensations of its ancestor"
HANDLER_STEP_REASON: Final = HANDLER_REASON + ", or a related job's, called step"
SIDE_EFFECT_REASON: Final = "that could"
WAITING_REASON: Final = "it is waiting, and a new time would make its wait time out"
OTHER_TAGS_REASON: Final = (
    "it has continued with other tags, whose data would be lost too. To accept that, erase it by its ID"
)
#: The number of calls that a reason names.
MAX_CALLS: Final = 5


def describe_undone(job_id: int) -> str:
    return f'{UNDONE_REASON}, or may have been. To fork or continue it, see "belay_jobs show {job_id}"'


def describe_unconfirmed(job_id: int, calls: Sequence[tuple[int, str]]) -> str:
    """Return the reason for a job's old calls, each of which is given with the ID of the job that made it."""
    labels = [repr(call) if pk == job_id else f"{call!r} in job {pk}" for pk, call in calls[:MAX_CALLS]]
    more = f" and {len(calls) - MAX_CALLS:,} more" if len(calls) > MAX_CALLS else ""
    return (
        f"{UNCONFIRMED_REASON} ({', '.join(labels)}{more}). A service that has forgotten its idempotency key "
        "repeats the operation. Check with the service, and then confirm"
    )
