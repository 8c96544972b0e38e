"""Read a job's ``errors`` column, including entries written by other SDKs."""

from typing import Any, Final

from django_belay import conf
from django_belay.contract.error_entry import MAX_ENTRIES, OMITTED
from django_belay.models import Job
from django_belay.queries.blocked_jobs import is_mismatched
from django_belay.records.encrypted_errors import decrypt_errors

#: The errors that a retry repeats until the job's code matches its step history again.
MISMATCHES: Final = ("StepMismatch", "ReplayDiverged", "SpawnChanged")
_CODE_ERRORS: Final = (
    "ConfigurationError",
    "ForeignReservedStep",
    "StepReused",
    "StepTooLarge",
    "UnknownKind",
)
_UNSTORABLE: Final = "django_belay.contract.envelope.EnvelopeError"


def get_errors(job: Job) -> list[dict[str, Any]]:
    """Return the job's errors as dicts, oldest first. Other values are wrapped as ``{"error": value}``.

    A list longer than ``MAX_ENTRIES`` is truncated the same way as when this SDK stores errors.
    """
    errors = job.errors if isinstance(job.errors, list) else []
    if len(errors) > MAX_ENTRIES:
        newest = errors[2 - MAX_ENTRIES :]
        errors = [errors[0], {OMITTED: len(errors) - len(newest) - 1}, *newest]
    return [entry if isinstance(entry, dict) else {"error": entry} for entry in errors]


def reveal_errors(job: Any) -> None:
    """Decrypt the ``errors`` and ``step_errors`` of an instance, for a report on that one job."""
    keys = conf.get().encryption_keys
    job.errors, job.step_errors = decrypt_errors(job.errors, keys), decrypt_errors(job.step_errors, keys)


def is_backing_off(job: Job) -> bool:
    """Return whether the job is ready again because its latest attempt failed."""
    errors = get_errors(job)
    return job.state == "ready" and bool(job.attempt and errors) and errors[-1].get("attempt") == job.attempt


def get_last_error(job: Job) -> dict[str, Any]:
    """Return the last error if it has stopped or frozen the job, or is about to be retried, or else ``{}``."""
    errors = get_errors(job)
    is_stopped = job.state in ("failed", "cancelled") or is_mismatched(job)
    return errors[-1] if errors and (is_stopped or is_backing_off(job)) else {}


def count_throttled_attempts(job: Job) -> int:
    """Return how many attempts ended with ``RetryAfter``, among those whose errors are stored."""
    names = ([error.get("type"), *_get_bases(error)] for error in get_errors(job))
    return sum("django_belay.exceptions.RetryAfter" in classes for classes in names)


def _get_bases(error: dict[str, Any]) -> list[Any]:
    bases = error.get("bases")
    return bases if isinstance(bases, list) else []


def needs_code_change(job: Any) -> bool:
    """Return whether every attempt with the same code and settings raises the job's last error."""
    error = get_last_error(job)
    if has_error(job, "InvalidInput"):
        return "steps" not in error  # A step may read other data when it runs again.
    is_unstorable = _UNSTORABLE in (error.get("type"), *_get_bases(error))
    return is_unstorable or has_error(job, *MISMATCHES, *_CODE_ERRORS)


def has_timed_out(job: Any) -> bool:
    """Return whether a job has failed because a wait timed out. Every retry replays that timeout."""
    return job.state == "failed" and has_error(job, "SignalTimeout")


def has_error(job: Any, *classes: str) -> bool:
    """Return whether the last error of a model instance or a row is one of these exceptions of django_belay."""
    return get_last_error(job).get("type") in [f"django_belay.exceptions.{name}" for name in classes]
