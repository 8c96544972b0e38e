"""The signals that add a reason and an interruption to a running job's cancel flag.

They are written in the flag's transaction. Each names the attempt that it is for, so that it means nothing after
a retry, whichever SDK makes it.
"""

from collections.abc import Iterator
from dataclasses import replace

from django_belay.contract.actions import Cancel
from django_belay.contract.error_entry import storable_entry
from django_belay.contract.job import JSON
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import AUTOMATIC, CANCEL_REQUESTED, WITH_PARENT, Awaiting, Changes
from django_belay.records.reserved import CANCEL_SIGNAL, INTERRUPT_SCOPE


def list_signals(
    action: Cancel, job_id: int, attempt: int, *, is_flagged: bool
) -> Iterator[tuple[str, str, JSON]]:
    """Yield the scope, name and payload of each signal to write. Earlier requests keep their effect."""
    details: dict[str, JSON] = {WITH_PARENT: True} if action.with_parent else {}
    if action.reason and action.reason != Cancel().clean().reason:
        details["reason"] = action.reason
    if action.automatic:
        details[AUTOMATIC] = True
    if details and not (is_flagged and (action.automatic or action.with_parent)):
        yield job_scope(job_id), CANCEL_SIGNAL, storable_entry({**details, "attempt": attempt})
    if action.interrupt:
        yield INTERRUPT_SCOPE, get_interruption(job_id, attempt, spares_undos=action.automatic).name, None


def get_interruption(job_id: int, attempt: int, *, spares_undos: bool = False) -> Awaiting:
    """Return the signal that asks a worker to interrupt an attempt, at once or after any step that has an undo."""
    suffix = ":automatic" if spares_undos else ""
    return Awaiting(scope=INTERRUPT_SCOPE, name=f"{job_id}:{attempt}{suffix}", read_scopes=())


def get_reason(payload: JSON, attempt: int) -> str:
    """Return why an attempt was cancelled, given the payload of its job's ``CANCEL_SIGNAL``, if any."""
    match payload:
        case {"reason": str(reason), "attempt": number} if number == attempt:
            return reason
    return CANCEL_REQUESTED


def is_automatic(payload: JSON, attempt: int) -> bool:
    """Return whether a rule has cancelled an attempt, given the payload of its job's ``CANCEL_SIGNAL``, if any."""
    return isinstance(payload, dict) and payload.get(AUTOMATIC) is True and payload.get("attempt") == attempt


def lacks_reason(changes: Changes, *, is_flagged: bool) -> bool:
    """Return whether the changes cancel a job because of its flag, and so need ``add_reason()``."""
    if is_flagged and changes.state == "cancelled":
        return True
    return changes.error is not None and changes.error.get("reason") == CANCEL_REQUESTED


def add_reason(changes: Changes, payload: JSON, attempt: int) -> Changes:
    """Add the caller's reason, whether that is a rule's, and whether the job was cancelled with its parent."""
    error = dict(changes.error or {})
    if error.get("reason") == CANCEL_REQUESTED:
        error["reason"] = get_reason(payload, attempt)
    if is_automatic(payload, attempt) and error.get("reason") == get_reason(payload, attempt):
        error[AUTOMATIC] = True
    if isinstance(payload, dict) and payload.get(WITH_PARENT) and payload.get("attempt") == attempt:
        error[WITH_PARENT] = True
    return replace(changes, error=error)
