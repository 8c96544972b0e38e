"""The exceptions of django_belay.

Errors derive from ``BelayError``. Exceptions that control a running job, for example to park or cancel it,
derive from ``Interrupt``, which ``except Exception`` does not catch.
"""

from datetime import datetime, timedelta
from typing import Any


class BelayError(Exception):
    """The base class of all django_belay errors."""


class ConfigurationError(BelayError):
    """A setting or option is invalid, or a function was called where it is not supported."""


class KeyUnavailable(BelayError):
    """A callable in ``ENCRYPTION_KEYS`` failed. The operation can be retried later."""


class JobNotFound(BelayError, LookupError):
    """No job has the ID ``job_id``. The job was never enqueued, was rolled back, or has been pruned."""

    def __init__(self, job_id: int) -> None:
        self.job_id = job_id
        super().__init__(f"Job {job_id} does not exist. It may have been rolled back or pruned.")


class WorkflowNotFound(BelayError, LookupError):
    """No workflow or batch has the ID ``workflow_id``."""

    def __init__(self, workflow_id: str) -> None:
        self.workflow_id = workflow_id
        super().__init__(
            f"Workflow {workflow_id!r:.120} does not exist. It may have been rolled back or pruned."
        )


class StillDeferred(BelayError):
    """A deferred operation has no result because its transaction is still open or was rolled back."""


class ReadOnly(BelayError, TypeError):
    """A write was attempted through a read-only model. Use the function named in the message instead."""


class SchemaError(BelayError):
    """The ``belay_*`` tables are missing or incompatible with this version."""


class SchemaMissing(SchemaError):
    """The database has no ``belay_*`` tables."""


class SchemaTooOld(SchemaError):
    """The ``belay_*`` tables need to be migrated for this version."""


class ContractTooNew(SchemaError):
    """The database uses a newer major version of the wire contract than this package supports."""


class EnqueueError(BelayError, ValueError):
    """The base class of validation errors, which are raised before anything is stored."""


class UnknownKind(EnqueueError):
    """No job function is registered for the kind."""


class InvalidInput(EnqueueError):
    """An argument is invalid, does not match the job's signature, or cannot be stored.

    Attributes:
        path: The location of the invalid value, such as ``input.order.lines[3]``.
        has_unknown_name: Whether the input has an argument or field that the job does not define.
    """

    def __init__(self, message: str, *, path: str = "", has_unknown_name: bool = False) -> None:
        self.has_unknown_name = has_unknown_name
        self.path = path
        super().__init__(f"{path}: {message}" if path else message)


class PayloadTooLarge(EnqueueError):
    """An input, signal or event payload of ``size`` bytes exceeds the ``limit`` set by ``setting``.

    For an input of several megabytes, ``size`` may be a lower bound.
    """

    def __init__(self, what: str, *, size: int, limit: int, setting: str, is_exact: bool = True) -> None:
        self.size = size
        self.limit = limit
        self.setting = setting
        amount = f"{size:,}" if is_exact else f"at least {size:,}"
        super().__init__(
            f"{what} is {amount} bytes, which exceeds the limit of {limit:,} ({setting}). "
            "Store the data elsewhere and pass a reference to it."
        )


class InvalidCron(EnqueueError):
    """A schedule does not exist, or its expression, kind, time zone or options are invalid."""


class InvalidWorkflow(EnqueueError):
    """A workflow or batch is invalid, for example because of a dependency cycle or a duplicate name."""


class KeyConflict(EnqueueError):
    """A job of another kind holds the unique key, which is not declared as ``Shared`` across kinds."""


class InvalidQueue(EnqueueError):
    """A queue's name or options are invalid."""


class StorageError(BelayError):
    """The storage backend could not complete an operation."""


class Unavailable(StorageError):
    """The storage backend is unavailable. The operation can be retried later."""


class Contended(Unavailable):
    """Another transaction holds a required lock. Nothing was written, and a retry may succeed."""


class StatementTimeout(Unavailable):
    """The database is running, but cancelled a statement, usually because it took too long."""


class Conflict(StorageError):
    """A write conflicted with an existing row. Nothing was written."""


class NotSupportedByProfile(StorageError):
    """The journal's profile does not support the operation. Nothing was written."""


class JournalError(StorageError):
    """The journal could not be opened, read or written.

    Attributes:
        refusal: The specific error code, such as ``record_checksum``.
        kind: The category of the error code, such as ``physical_corruption``.
        details: Numbers and names that describe the error. They never include payload data.
        path: The affected file or directory, if known. A path inside the journal is relative to it.
        offset: The byte offset of the error in ``path``, if known.
        last_good_sequence: The last sequence number that was verified before the error, if known.
    """

    def __init__(
        self,
        message: str,
        *,
        refusal: str = "",
        kind: str = "",
        details: tuple[object, ...] = (),
        path: str | None = None,
        offset: int | None = None,
        last_good_sequence: int | None = None,
    ) -> None:
        self.refusal = refusal
        self.kind = kind
        self.details = details
        self.path = path
        self.offset = offset
        self.last_good_sequence = last_good_sequence
        super().__init__(message)


class CorruptRecord(JournalError):
    """The journal contains corrupted data."""


class UnsupportedFormat(JournalError):
    """The journal was written in a format this version does not read."""


class JournalLocked(JournalError):
    """Another process owns the journal."""


class JournalFull(JournalError):
    """The journal is out of disk space, or new jobs exceed ``max_state_bytes`` or ``max_history_bytes``."""


class JobError(BelayError):
    """The base class of the errors that are raised instead of returning a job's result.

    Attributes:
        job_id: The job's ID.
        errors: The entries of the job's ``errors`` column, oldest first.
    """

    def __init__(self, message: str, *, job_id: int, errors: list[dict[str, Any]] | None = None) -> None:
        self.job_id = job_id
        self.errors = errors or []
        super().__init__(message)


class JobFailed(JobError):
    """The job failed and will not be retried automatically."""


class JobCancelled(JobError):
    """The job was cancelled."""


class BudgetExceeded(JobError):
    """The job failed because its steps spent more than its budget."""


class ResultTimeout(JobError, TimeoutError):
    """The wait for a job to finish timed out. The job itself is not affected."""


class SignalTimeout(BelayError, TimeoutError):
    """The signal that a job was waiting for did not arrive before the deadline."""


class StepTimeout(BelayError, TimeoutError):
    """An attempt of a step took longer than the step's ``timeout``."""


class RetryAfter(BelayError):
    """Raise this in a job or step to fail the attempt and retry after ``delay`` instead of the backoff.

    A delay of zero, or a time that has passed, retries at once. If the next attempts ask for the same, they back off
    from one second. If the ``backoff`` option is shorter, it applies instead. ``drain()`` retries them all at once.

    Attributes:
        delay: A duration, a ``datetime`` or the text of a ``Retry-After`` header. A number above 10**9 is a
            Unix time in seconds or milliseconds. Text can also be an ISO 8601 time, which is in UTC unless it has an offset. If the
            value is ``None``, the backoff applies. If it cannot be read, a warning is logged too.
    """

    def __init__(self, delay: float | timedelta | datetime | str | None, message: str = "") -> None:
        self.delay = delay
        super().__init__(message or ("Retry later." if delay is None else f"Retry after {delay!s:.60}."))


class NoRecipient(BelayError, LookupError):
    """No unfinished job can receive a message or reply to it."""


class ApprovalNotPending(BelayError, LookupError):
    """An approval request is already answered, has timed out or does not exist."""


class InvalidAnswer(BelayError, ValueError):
    """An answer does not pass the validation of its approval request's form.

    Attributes:
        form: The bound form, which a view can render again.
        errors: The error messages by field name.
    """

    def __init__(self, form: Any) -> None:
        self.form = form
        self.errors: dict[str, list[str]] = {field: list(errors) for field, errors in form.errors.items()}
        super().__init__(" ".join(f"{field}: {' '.join(errors)}" for field, errors in self.errors.items()))


class ChildrenFailed(BelayError):
    """At least one of the child jobs that a job waited for failed or was cancelled.

    Attributes:
        failures: A ``JobError`` for each unsuccessful child job, in input order.
        results: The result or error of every child job, as returned with ``return_exceptions=True``.
    """

    def __init__(self, failures: list[JobError], results: list[Any]) -> None:
        self.failures = failures
        self.results = results
        summary = "; ".join(str(failure).removesuffix(".") for failure in failures[:5])
        more = f"; and {len(failures) - 5} more" if len(failures) > 5 else ""
        super().__init__(f"{len(failures)} of {len(results)} child jobs did not succeed: {summary}{more}")


class ChildrenGone(BelayError, LookupError):
    """Child jobs were deleted while their parent still needed them. ``job_ids`` lists their IDs."""

    def __init__(self, parent_id: int, job_ids: list[int]) -> None:
        self.job_ids = job_ids
        id_list = ", ".join(map(str, job_ids[:10])) + (", …" if len(job_ids) > 10 else "")
        super().__init__(
            f"Job {parent_id} is waiting for child jobs that no longer exist: {id_list}. They were probably "
            "deleted manually or lost in a failover. Pruning keeps the child jobs of an unfinished parent."
        )


class SpawnChanged(BelayError):
    """An earlier attempt started the same spawn with different inputs. Compute the inputs in a step."""


class PayloadErased(BelayError, ValueError):
    """A job's payload or result is needed, but was erased."""


class StepReused(BelayError, ValueError):
    """A job used one name for two different spawns."""


class StepMismatch(BelayError):
    """A job's ``@step`` calls differ from its step history. The attempt fails even if the job catches this."""


class ReplayDiverged(StepMismatch):
    """A run diverged from its step history, as by returning early. The job is frozen without a retry."""


class NotReplayable(BelayError, ValueError):
    """A job cannot be replayed because its kind records no step history."""


class ReplayFailed(BelayError):
    """A replay could not compare a job with its code, because of an error in django_belay or in the storage backend."""


class StepTooLarge(BelayError, ValueError):
    """A step's encoded value exceeds the size limit."""


class ForeignReservedStep(BelayError):
    """A job has an internal step that another SDK recorded and only that SDK can interpret."""


class ProcessDied(BelayError):
    """The process of a job with ``isolation="process"`` exited before the job finished."""

    __module__ = "django_belay.engine.isolation"  # Stored errors contain this path.


class Interrupt(BaseException):
    """The base class of exceptions that stop a running job. ``except Exception`` does not catch them."""


class Park(Interrupt):
    """Suspends the job until a signal newer than ``newer_than`` arrives or ``deadline`` passes.

    Each of ``others`` describes another signal that also wakes the job.
    """

    def __init__(
        self,
        *,
        scope: str,
        name: str,
        read_scopes: tuple[str, ...],
        deadline: datetime | None = None,
        newer_than: datetime | None = None,
        others: tuple[Any, ...] = (),
    ) -> None:
        self.scope = scope
        self.name = name
        self.read_scopes = read_scopes
        self.deadline = deadline
        self.newer_than = newer_than
        self.others = others
        super().__init__(f"{name} in {scope}")


class Snooze(Interrupt):
    """Postpones the job to the time ``until`` without consuming an attempt."""

    def __init__(self, until: datetime) -> None:
        self.until = until
        super().__init__(f"until {until.isoformat()}")


class Cancel(Interrupt):
    """Stops the job and marks it as cancelled."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(reason)


class Fail(Interrupt):
    """Stops the job and marks it as failed, even if it has attempts left."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(reason)


class Timeout(Interrupt):
    """Stops an attempt that has exceeded the job's ``timeout``."""


class BudgetStop(Interrupt):
    """Stops a job that has exceeded its budget. ``detail`` describes the amount spent."""

    def __init__(self, detail: str) -> None:
        self.detail = detail
        super().__init__(detail)


class LeaseLost(Interrupt):
    """Stops an attempt that has lost its lease to another process. Its outcome is not stored."""


class Shutdown(Interrupt):
    """Stops an attempt because the worker is shutting down. The job runs again, unless it has ``max_attempts=1``."""
