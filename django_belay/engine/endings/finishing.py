"""Turn the result of an attempt into an ack, a log record and Django signals."""

import logging
import sys
import time
from asyncio import CancelledError
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from django_belay._compat.frames import drop_tracebacks
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.error_entry import format_error_entry
from django_belay.contract.outcome import (
    ACCIDENT,
    CANCEL_REQUESTED,
    DIFFERENCE,
    HANDLER_STEP,
    Continued,
    Failed,
    Frozen,
    Outcome,
    Retried,
    Succeeded,
)
from django_belay.engine.endings import shutdown
from django_belay.engine.endings.acks import build_ack, build_engine_failure, conclude
from django_belay.engine.endings.decision import Ending
from django_belay.engine.endings.exits import is_successful_exit
from django_belay.engine.endings.leftovers import release_thread
from django_belay.engine.endings.outcomes import is_expected, pop_retry_time, primary_exception
from django_belay.engine.hooks import StoredOutcome
from django_belay.engine.limits.debits import refund_unstarted
from django_belay.engine.processes.state_guard import guard
from django_belay.engine.run import Decline, Interrupted, Run, has_secrets
from django_belay.engine.services import Services
from django_belay.engine.telemetry import call_hook, job_log_fields, lease_log, outcome_name, worker_log
from django_belay.exceptions import BudgetStop, Cancel, Fail, LeaseLost, Shutdown, Timeout
from django_belay.inputs import encode_new_result
from django_belay.records.encrypted_data import encrypt_result
from django_belay.records.lines import holds_turn
from django_belay.records.messages import CONTINUED, Continuation
from django_belay.records.unfreezing import WAITED_AT_CAP, is_early_error
from django_belay.storage.base import Ack
from django_belay.utils.masking import clean_text

#: Writes acks. If its second argument is true, it waits and returns what each ack stored.
Submit = Callable[[Sequence[Ack], bool], Sequence[StoredOutcome | None]]

#: The log messages about a frozen job. They take its ID, its kind and its ``DIFFERENCE``.
_TURN_MESSAGE = (
    "Job %s (%s) is frozen instead of failed, so that it keeps its turn. %s "
    "Fix the cause, and then run: belay_jobs unfreeze --auto-frozen"
)
_ACCIDENT_MESSAGE = (
    "Job %s (%s) is frozen instead of failed, because it has work to undo. %s "
    "Fix the cause, and then run: belay_jobs unfreeze --auto-frozen"
)
_HANDLER_MESSAGE = (
    "Job %s (%s) is frozen instead of failed, because it has work to undo. %s "
    "An exception handler called a step, which may have undone some of it. For advice, run belay_jobs show with its ID."
)
_EARLY_ERROR_MESSAGE = (
    "Job %s (%s) is frozen, because it raised an error before its recorded calls. %s "
    "Fix the cause, and then run: belay_jobs unfreeze --auto-frozen"
)
_UNCONFIRMED_MESSAGE = (
    "Job %s (%s) is frozen, because it has an unconfirmed call. %s "
    "Check with the service, and then unfreeze the job with --confirm."
)
_MISMATCH_MESSAGE = (
    "Job %s (%s) is frozen, because its code doesn't match its step history. %s "
    "If jobs have run under both versions of the code, use next_call_was(). Otherwise roll back or fix the code. "
    "Then run: belay_jobs unfreeze --auto-frozen"
)

_STOPS = (BudgetStop, Cancel, LeaseLost, Shutdown)
_NO_RESULT = Succeeded()
_UNKNOWN = Ending()
# Exceptions by the id of their result. Jobs that wait for the same future raise the same exception.
_unreported: dict[int, BaseException] = {}


@dataclass(slots=True)
class AttemptResult:
    """The value that a job's code returned, or the exception that it raised.

    Attributes:
        references: The exception's reference count before log handlers and signal receivers saw it.
        ack: The ack that was built for the result. A job that lost its lease has none.
        ending: What the run knew when it raised the exception.
    """

    run: Run
    value: Any = None
    error: BaseException | None = None
    references: int = sys.maxsize
    ack: Ack | None = None
    ending: Ending = _UNKNOWN

    def __post_init__(self) -> None:
        if self.error is not None:
            _unreported[id(self)] = self.error

    @property
    def is_kept(self) -> bool:
        """Whether a log handler or a signal receiver has kept the exception for later."""
        return sys.getrefcount(self.error) > self.references


class Finisher:
    """Logs, acks and reports the attempts of synchronous, async, chunk and isolated jobs."""

    def __init__(self, services: Services, submit: Submit) -> None:
        self._services = services
        self._hooks = services.hooks
        self._log_level = logging.INFO if services.options.logs_every_job else logging.DEBUG
        self.submit = submit
        self.keeps_tracebacks = False

    def finish(self, run: Run, results: Sequence[AttemptResult], *, started: float) -> list[Ack]:
        """Submit and return the acks of a run. A job that lost its lease has none."""
        try:
            return self._finish(run, results, started)
        finally:
            failed = [result for result in results if result.error is not None]
            if failed:
                is_kept = self.keeps_tracebacks or any(result.is_kept for result in failed)
                for result in failed:
                    _unreported.pop(id(result), None)
                if not is_kept:
                    drop_tracebacks((result.error for result in failed), keep=_unreported.values())

    def _finish(self, run: Run, results: Sequence[AttemptResult], started: float) -> list[Ack]:
        run.end()
        guard.release(run)
        if run.is_abandoned:
            release_thread(self._hooks)
            return []
        duration_s = time.perf_counter() - started - run.in_place_s
        for result in results:
            # The code may have caught the interruption, or raised its query's error instead.
            if result.run.pending is Interrupted or (result.run.is_spared and result.error is None):
                result.error = Cancel(CANCEL_REQUESTED)
            # An event loop reports a timeout, a shutdown or a lost lease as a cancellation.
            elif isinstance(result.error, CancelledError) and run.pending is not None:
                result.error = _replace_error(result.error, run.pending())
        if run.resources and (run.is_interrupted or any(isinstance(item.error, _STOPS) for item in results)):
            run.stop_resources()
        # The jobs of a chunk can share an exception, so add these references before any result counts them.
        for result in results:
            if result.error is not None:
                result.ending = result.ending.with_error(result.error)
        acks = []
        for result in results:
            if isinstance(result.error, Decline):
                refund_unstarted([result.run.job], self._services, charged_at=result.run.charged_at)
            result.ack = self._end_attempt(result, duration_s)
            if result.ack:
                acks.append(result.ack)
        # The next attempt can start as soon as the ack is written: roll back and release locks first.
        release_thread(self._hooks)
        run.close_log()
        # An extension must learn of a cancellation, which can replace any outcome of a job that raised.
        is_wanted = self._hooks.wants_outcome(run.job.kind) or (
            run.definition.extension is not None and any(result.error is not None for result in results)
        )
        outcomes = self.submit(acks, is_wanted)
        if is_wanted:
            stored = iter(outcomes)
            for result in results:
                self._report(result, next(stored, None) if result.ack else None, duration_s)
            release_thread(self._hooks)
        return acks

    def try_finish_without_blocking(self, result: AttemptResult, *, started: float) -> list[Ack]:
        """Submit and return the ack of a success that needs no cleanup, log record or signal.

        This is safe in an event loop. If it returns no ack, call ``finish()`` in a thread.
        """
        run = result.run
        is_observed = self._hooks.wants_outcome(run.job.kind) or worker_log.isEnabledFor(self._log_level)
        is_plain_return = (
            result.error is None and type(result.value) is not Continuation and not run.is_spared
        )
        if not is_plain_return or run.is_interrupted or is_observed or (run.log and run.log.may_block(run)):
            return []
        try:
            acks = [self._succeed(result)]
        except BaseException:  # finish() encodes the value again and reports the error.
            return []
        guard.release(run)
        run.close_log()
        self._services.rollups.count_run(run, acks[0].outcome, time.perf_counter() - started - run.in_place_s)
        self.submit(acks, False)
        return acks

    def _end_attempt(self, result: AttemptResult, duration_s: float) -> Ack | None:
        """Return the ack of a result, and count and log its outcome."""
        job, ack = result.run.job, None
        if result.error is None:
            try:
                ack = self._succeed(result)
            except BaseException as error:
                result.error = error
        if result.error is not None:
            # An exception that has been replaced would keep the job's variables in a reference cycle.
            result.ending = result.ending.with_error(result.error)
            if isinstance(primary_exception(result.error), Shutdown):
                result.ending = shutdown.find_ending(result.run, self._services) or result.ending
            ack = self._conclude(result.run, result.ending, result.error)
        outcome = ack.outcome if ack else None
        self._services.rollups.count_run(result.run, outcome, duration_s)
        if isinstance(outcome, (Retried, Failed, Frozen)):
            call_hook(self._hooks.attempt_failed, job, outcome, result.error)
        result.references = sys.getrefcount(result.error)
        _log_outcome(result.run, outcome, duration_s, result.error, self._log_level)
        if outcome is None:
            call_hook(self._hooks.lease_lost, job)
        return ack

    def _succeed(self, result: AttemptResult) -> Ack:
        run, value = result.run, result.value
        if value is None:
            return build_ack(run, _NO_RESULT, self._services)
        if type(value) is Continuation:
            return build_ack(run, Continued(CONTINUED), self._services, value.job)
        # The annotation of a chunk function describes the whole chunk.
        function = None if run.definition.options.chunk else run.definition.function
        data, keys = encode_new_result(function, value), self._services.options.encryption_keys
        if keys and is_encrypted(run.job.input):
            data = encrypt_result(data, keys)
        return build_ack(run, Succeeded(data), self._services)

    def _conclude(self, run: Run, ending: Ending, error: BaseException) -> Ack | None:
        job, timeout_s = run.job, run.definition.options.timeout
        if type(error) is Timeout and not error.args and timeout_s:
            # An exception that is sent to a thread cannot have arguments.
            error.args = (f"The job exceeded its timeout of {timeout_s:g} s.",)
        ending = ending._replace(retry_at=pop_retry_time(error))
        try:
            return conclude(run, ending, self._services)
        except BaseException as failure:
            worker_log.exception("Could not classify the exception of job %s.", job.id)
            return build_engine_failure(run, failure, self._services)

    def _report(self, result: AttemptResult, stored: StoredOutcome | None, duration_s: float) -> None:
        if result.error is None:
            call_hook(self._hooks.job_finished, result.run.job, stored, duration_s)
            return
        original = result.error.__traceback__
        try:
            raise result.error
        except BaseException:  # Receivers read the job's exception from sys.exception().
            result.error.__traceback__ = original
            call_hook(self._hooks.job_finished, result.run.job, stored, duration_s)


def _replace_error(error: BaseException, replacement: BaseException) -> BaseException:
    """Return ``replacement`` with the traceback of ``error``."""
    # The error entry takes the step's name from the context.
    replacement.__context__, replacement.__suppress_context__ = error, True
    return replacement.with_traceback(error.__traceback__)


def _log_outcome(
    run: Run, outcome: Outcome | None, duration_s: float, error: BaseException | None, level: int
) -> None:
    job = run.job
    if outcome is None:
        lease_log.warning(
            "Job %s (%s) lost its lease after %.3f s; discarding the outcome of this attempt.",
            job.id,
            job.kind,
            duration_s,
            extra=job_log_fields(job, outcome, duration_s),
        )
    elif type(outcome) is Failed and not is_expected(error):
        is_secret = has_secrets(job, run.definition)
        # ctx.fail() and an exceeded budget are not bugs, so a traceback would not help.
        is_deliberate = isinstance(error, Fail | BudgetStop)
        has_summary = is_secret or is_deliberate or is_successful_exit(error)
        detail = f": {_summarize_error(run, outcome)}" if has_summary else "."
        worker_log.error(
            "Job %s (%s) failed on attempt %s after %.3f s%s%s",
            job.id,
            job.kind,
            job.attempt,
            duration_s,
            detail,
            " (details omitted because the input is encrypted; see the job's errors)" if is_secret else "",
            exc_info=None if is_secret or is_deliberate else error,
            extra=job_log_fields(job, outcome, duration_s),
        )
    elif type(outcome) is Frozen:
        message = _ACCIDENT_MESSAGE if ACCIDENT in outcome.error else _MISMATCH_MESSAGE
        if HANDLER_STEP in outcome.error:
            message = _HANDLER_MESSAGE
        elif str(outcome.error[DIFFERENCE]).startswith(WAITED_AT_CAP):
            message = _UNCONFIRMED_MESSAGE
        elif is_early_error(str(outcome.error[DIFFERENCE])):
            message = _EARLY_ERROR_MESSAGE
        elif ACCIDENT in outcome.error and holds_turn(job.meta):
            message = _TURN_MESSAGE
        worker_log.error(
            message,
            job.id,
            job.kind,
            clean_text(str(outcome.error[DIFFERENCE]), max_bytes=300),
            exc_info=None if has_secrets(job, run.definition) else error,
            extra=job_log_fields(job, outcome, duration_s),
        )
    elif type(outcome) is Retried:
        worker_log.warning(
            "Job %s (%s) failed on attempt %s of %s and will be retried at %s: %s",
            job.id,
            job.kind,
            job.attempt,
            max(job.max_attempts, job.attempt + outcome.adds_attempt),
            f"{outcome.ready_at:%Y-%m-%d %H:%M:%S}Z",
            _summarize_error(run, outcome),
            extra=job_log_fields(job, outcome, duration_s),
        )
    elif worker_log.isEnabledFor(level):
        worker_log.log(
            level,
            "Job %s (%s) ran for %.3f s (outcome: %s).",
            job.id,
            job.kind,
            duration_s,
            outcome_name(outcome),
            extra=job_log_fields(job, outcome, duration_s),
        )


def _summarize_error(run: Run, outcome: Retried | Failed) -> str:
    """Return a one-line summary of an attempt's error, or only its type if the input is encrypted."""
    if has_secrets(run.job, run.definition):
        return str(outcome.error.get("type", "unknown error"))
    first, *_ = format_error_entry(outcome.error).splitlines() or ["unknown error"]
    return clean_text(first, max_bytes=300)
