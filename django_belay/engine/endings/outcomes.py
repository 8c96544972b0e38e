"""What an exception says about the next attempt of a job or a step: whether there is one, and when (§7)."""

import random
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Literal

from django_belay._compat.debugger import is_debugger_exit
from django_belay.contract.backoff import retry_delay
from django_belay.contract.envelope import EnvelopeError
from django_belay.contract.error_entry import error_entry, list_leaves, named_entry, step_field
from django_belay.contract.job import JSON, Job
from django_belay.contract.refusals import is_recurring
from django_belay.engine.endings.exits import is_successful_exit
from django_belay.engine.endings.mismatches import find_difference
from django_belay.engine.endings.retry_after import as_delay, read_delays
from django_belay.engine.options import Backoff
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import (
    ChildrenFailed,
    ChildrenGone,
    ConfigurationError,
    ForeignReservedStep,
    Interrupt,
    JobError,
    Park,
    PayloadErased,
    ProcessDied,
    ReplayDiverged,
    RetryAfter,
    Snooze,
    SpawnChanged,
    StepReused,
    StepTooLarge,
)
from django_belay.records.unfreezing import is_early_error
from django_belay.registry import JobOptions

# These errors are not retried, because another attempt would repeat its work and fail the same way.
# An operator who retries failed child jobs must also retry their parent.
PERMANENT_ERRORS = (
    StepTooLarge,
    EnvelopeError,
    ForeignReservedStep,
    ConfigurationError,
    ChildrenFailed,
    ChildrenGone,
    SpawnChanged,
    StepReused,
    PayloadErased,
    ReplayDiverged,
)

#: The note on the exception of an ``Ending`` that is ``handled``. It is only for people to read.
RECORDED_FAILURE = "The job made further durable calls after this error, so it is not retried."
#: The error of a job that exits with status 0, as a management command may do when it has finished.
EXITED = (
    "The job called sys.exit() with status 0, so it is not retried. To let the job continue, catch SystemExit "
    "around the code that exits, such as call_command(), and raise it again unless its code is 0 or None."
)
#: In an error entry or a step's retry record, how many attempts in a row have raised a ``RetryAfter`` without a delay.
ZERO_DELAYS = "zero_delays"
#: In an error entry, the names of the step limits that its ``RetryAfter`` has paused.
PAUSED_RATES = "paused_rates"
_PAUSED_RATES = "_belay_paused_rates"
_RETRY_AT = "_belay_retry_at"
_SIGNAL_ADVICE = 'A job runs in a main thread only with isolation="process". To limit its time, use the timeout option instead.'
_EXPECTED = "_belay_expected"


def set_retry_time(error: BaseException, retry_at: datetime | None) -> BaseException:
    """Override the job's retry options for this error, and return it. ``None`` fails the job."""
    vars(error)[_RETRY_AT] = retry_at
    return error


def pop_retry_time(error: BaseException) -> datetime | Literal["never"] | None:
    """Remove and return the time from ``set_retry_time()``, if any. The same exception may be raised again."""
    return (vars(error).pop(_RETRY_AT) or "never") if _RETRY_AT in vars(error) else None


def set_expected(error: BaseException, is_expected: bool) -> None:
    """Set whether to keep an error out of the error log and Sentry, and to store it as ``"expected"``."""
    vars(error)[_EXPECTED] = is_expected


def is_expected(error: BaseException | None) -> bool:
    return getattr(error, _EXPECTED, False)


def note_pause(error: BaseException, rate: str) -> None:
    """Mark each ``RetryAfter`` in an error with the name of a step limit that it has paused."""
    for request in list_leaves(error):
        if isinstance(request, RetryAfter):
            vars(request)[_PAUSED_RATES] = {*vars(request).get(_PAUSED_RATES, ()), rate}


def primary_exception(error: BaseException) -> BaseException:
    """Return the exception that determines the outcome, looking inside exception groups.

    Interrupts such as ``Cancel`` take precedence over errors, and errors over ``Park`` and ``Snooze``.
    """
    errors = list_leaves(error)
    stops = [exc for exc in errors if isinstance(exc, Interrupt) and not isinstance(exc, Park | Snooze)]
    if stops:
        return stops[0]
    return errors[0] if all(isinstance(exc, Park | Snooze) for exc in errors) else error


def get_cause(error: BaseException) -> BaseException | None:
    """Return an exception's cause. A handler's own ``RetryAfter`` asks to retry the error that it handles."""
    handled = error.__context__
    if error.__cause__ is not None or handled is None or not isinstance(error, RetryAfter):
        return error.__cause__
    own, failed = (step_field(one).get("steps", []) for one in (error, handled))
    return handled if failed[: len(own)] == own else None  # Otherwise a step of the handler has raised it.


def iter_causes(error: BaseException | None, *, with_contexts: bool = False) -> Iterator[BaseException]:
    """Yield an exception, its members and its causes, at any depth."""
    pending, seen = [error], {id(None)}
    for one in pending:
        if one is not None and id(one) not in seen:
            seen.add(id(one))
            yield one
            pending += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
            pending += (get_cause(one), one.__context__ if with_contexts else None)


def build_error_entry(error: BaseException, job: Job, *, now: datetime) -> dict[str, JSON]:
    """Return an entry for the job's ``errors``, with only the type name if formatting ``error`` fails."""
    try:
        rates = {name for leaf in list_leaves(error) for name in vars(leaf).get(_PAUSED_RATES, ())}
        entry = error_entry(error, attempt=job.attempt, at=now)
        if is_successful_exit(error):
            entry["error"] = EXITED
        elif any(map(_needs_main_thread, iter_causes(error))):
            entry["error"] = f"{entry['error'].removesuffix('.')}. {_SIGNAL_ADVICE}"
        return entry | ({PAUSED_RATES: sorted(rates)} if rates else {})
    except Exception:
        return named_entry(type(error).__name__, attempt=job.attempt, at=now)


def _needs_main_thread(error: BaseException) -> bool:
    """Return whether Python has refused to set a signal handler, as for ``signal.alarm()``. Only its message tells."""
    match error:
        case ValueError(args=[str(message)]) | RuntimeError(args=[str(message)]):
            return message.endswith("only works in main thread of the main interpreter")
    return False


def is_final(error: BaseException, job: Job, options: JobOptions) -> bool:
    """Return whether the class of an error, or the number of its attempt, rules out a retry."""
    if job.attempt >= job.max_attempts and not is_timed(error, options):
        return True
    errors = list_leaves(error)
    if any(isinstance(exc, (*PERMANENT_ERRORS, *options.give_up_on)) for exc in (error, *errors)):
        return True
    if any(is_successful_exit(exc) or is_debugger_exit(exc) or is_recurring(exc) for exc in errors):
        return True
    return any(map(_is_call_failure, errors)) or _is_excluded_by_retry_on(error, errors, options)


def is_timed(error: BaseException, options: JobOptions) -> bool:
    """Return whether ``retry_for`` limits the retries of an error, in place of ``max_attempts``. See ``periods``."""
    if options.retry_for is None or isinstance(error, ProcessDied):
        return False
    difference = find_difference(error)
    return difference is None or is_early_error(difference)


def _is_call_failure(error: BaseException) -> bool:
    """Return whether ``ctx.call()`` raised an error because its child job did not succeed."""
    return isinstance(error, JobError) and isinstance(error.__cause__, ChildrenFailed)


def _is_excluded_by_retry_on(
    error: BaseException, leaves: Sequence[BaseException], options: JobOptions
) -> bool:
    """Return whether ``retry_on`` rules out a retry because of one of an error's ``leaves``."""
    if options.retry_on is None or isinstance(error, options.retry_on):
        return False
    return not all(isinstance(exc, (RetryAfter, *options.retry_on)) for exc in leaves)


def is_only_retry_after(error: BaseException) -> bool:
    return all(isinstance(exc, RetryAfter) for exc in list_leaves(error))


def has_retry_after(error: BaseException) -> bool:
    return any(isinstance(exc, RetryAfter) for exc in list_leaves(error))


def delay_after(
    error: BaseException, backoff: Backoff | None, job: Job, *, now: datetime, zero_delays: int = 0
) -> timedelta:
    """Return the longest delay that ``error`` requests with ``RetryAfter``, or else the backoff.

    A service that keeps asking for no delay would use up every attempt in seconds. If the previous ``zero_delays``
    attempts also asked for none, the default backoff therefore applies, beginning with its first delay, unless
    ``backoff`` is shorter.
    """
    requested = find_requested_delay(error, job, now)
    if requested is None:
        return backoff_delay(backoff, job)
    if requested or not zero_delays:
        return requested
    delay = default_delay(zero_delays)
    return delay if backoff is None else min(delay, backoff_delay(backoff, job))


def has_zero_delay(error: BaseException, job: Job, *, now: datetime) -> bool:
    """Return whether ``error`` requests a retry at once, as a time that has passed also does."""
    return find_requested_delay(error, job, now) == timedelta(0)


def count_zero_delays(job: Job) -> int:
    """Return how many of a job's latest attempts in a row have requested a retry at once."""
    return read_zero_delays(job.errors[-1]) if job.errors and isinstance(job.errors, list) else 0


def read_zero_delays(record: object) -> int:
    """Return the ``ZERO_DELAYS`` of an error entry or a retry record. Another SDK may have stored any JSON."""
    count = record.get(ZERO_DELAYS) if isinstance(record, dict) else None
    return count if isinstance(count, int) else 0


def find_requested_delay(error: BaseException, job: Job, now: datetime) -> timedelta | None:
    """Return the longest delay of the ``RetryAfter`` exceptions in an error, if any has one."""
    requests = (exc for exc in list_leaves(error) if isinstance(exc, RetryAfter))
    return max((delay for request in requests for delay in read_delays(request, job, now)), default=None)


def backoff_delay(backoff: Backoff | None, job: Job) -> timedelta:
    """Return the delay before the next attempt, using the default if ``backoff`` is unset or raises."""
    if backoff is not None:
        try:
            if isinstance(backoff, Sequence):
                return as_delay(backoff[min(max(job.attempt, 1), len(backoff)) - 1])
            return as_delay(backoff(job.attempt))
        except BaseException as error:  # A callable backoff is user code and can raise anything.
            worker_log.warning(
                "Could not compute the backoff for job %s (%s: %s); using the default.",
                job.id,
                type(error).__name__,
                build_error_entry(error, job, now=job.inserted_at)["error"],
                extra=job_log_fields(job),
            )
    return default_delay(job.attempt)


def default_delay(attempt: int) -> timedelta:
    """Return the default backoff delay for an attempt, including jitter."""
    return retry_delay(attempt, jitter=random.random())  # noqa: S311 - not used for security
