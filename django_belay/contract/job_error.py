"""Build the exception raised when a caller requests the result of a failed or cancelled job."""

from __future__ import annotations

from django_belay.contract.error_entry import format_error_entry
from django_belay.contract.job import JSON
from django_belay.contract.state import State
from django_belay.exceptions import BudgetExceeded, JobCancelled, JobError, JobFailed


def job_error(
    job_id: int, kind: str, state: State, errors: JSON, *, attempt: int, max_attempts: int
) -> JobError:
    """Return the exception for a failed or cancelled job. Malformed entries in ``errors`` are ignored."""
    items = errors if isinstance(errors, list) else []
    entries = [entry for entry in items if isinstance(entry, dict)]
    last = entries[-1] if entries else {}
    if state == "cancelled":
        reason = last.get("reason") or "no reason was given"
        return JobCancelled(f"Job {job_id} ({kind}) was cancelled: {reason}", job_id=job_id, errors=entries)
    text = format_error_entry(last) or "no error was recorded"
    error_class = BudgetExceeded if last.get("error") == "budget_exceeded" else JobFailed
    detail = f" ({last['detail']})" if error_class is BudgetExceeded and "detail" in last else ""
    return error_class(
        f"Job {job_id} ({kind}) failed on attempt {attempt} of {max_attempts}: {text}{detail}",
        job_id=job_id,
        errors=entries,
    )
