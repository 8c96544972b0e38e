"""Show operators that a job is parked to retry a step, and let them end the backoff.

Such a job's row looks like that of a sleeping job. So if job 7 parks after the second attempt of ``charge#1``,
its run stores two signals, which a later run replaces or deletes:

- ``7`` in the scope ``$retrying`` names the step and its attempt. Queries list that scope to find these jobs.
- ``$step_errors`` has the error. It is in the job's own scope, which every release erases with the job.

A job that ``RetryAfter`` snoozes, without consuming an attempt, stores them too.

Neither signal affects how the job runs. ``queries/retrying.py`` ignores those that a crash leaves.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import NamedTuple

from django_belay.contract.error_entry import storable_entry
from django_belay.contract.job import JSON, Job, Signal, Step
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import iso
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.suspension import Wait
from django_belay.engine.endings.decision import Ending
from django_belay.engine.endings.outcomes import (
    PAUSED_RATES,
    build_error_entry,
    count_zero_delays,
    has_retry_after,
    is_final,
    is_only_retry_after,
    read_zero_delays,
)
from django_belay.engine.run import Run, has_secrets
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import Park, Snooze
from django_belay.records.encrypted_errors import encrypt_entry, read_exception
from django_belay.records.reserved import FAILED, FREE_RETRY, RESCHEDULED, RETRY, RETRYING_SCOPE, STEP_ERRORS
from django_belay.records.step_history import read_value


class _Backoff(NamedTuple):
    failed_attempts: int
    call: str
    until: datetime
    is_short: bool


def _get_failure_time(job: Job) -> datetime | None:
    """Return when the job's last attempt failed. Another SDK may store any JSON in ``errors``."""
    match job.errors:
        case [*_, {"at": str(text)}]:
            with suppress(ValueError):
                return datetime.fromisoformat(text).astimezone(UTC)
    return None


class Backoffs:
    """The backoffs of one run's steps."""

    def __init__(self, run: Run, services: Services, steps: Steps) -> None:
        self._run, self._services, self._steps = run, services, steps
        self._waiting: dict[str, _Backoff] = {}
        self._tracebacks: dict[str, str] = {}
        # By job ID, because the history of a cleanup job includes that of another job.
        self._rescheduled: dict[int, Signal | None] = {}

    def get_end(self, retry: Step) -> datetime:
        """Return when a recorded backoff ends. This blocks if the job has resumed before the recorded time."""
        until = datetime.fromisoformat(read_value(retry)["until"])
        steps = self._steps
        if (
            steps.is_read_only
            or until <= self._services.clock.now()
            or not steps.history.is_loaded(retry.name)
        ):
            return until
        if retry.job_id not in self._rescheduled:
            self._rescheduled[retry.job_id] = steps.retry(
                lambda: self._services.storage.find_signal([job_scope(retry.job_id)], RESCHEDULED)
            )
        signal = self._rescheduled[retry.job_id]
        if signal is None or retry.seq >= signal.payload["next_seq"]:
            return until
        return min(until, datetime.fromisoformat(signal.payload["ready_at"]))

    def count_zero_delays(self, call: str, failed_attempts: int) -> int:
        """Return how many of a call's failed attempts in a row, up to the last, have requested a retry at once."""
        retry = self._steps.history.steps.get(f"{RETRY}{call}:{failed_attempts}")
        return read_zero_delays(read_value(retry)) if retry else 0

    def count_zero_delays_of_job(self) -> int:
        """Return the same for the job's attempts, unless a step has finished since."""
        return 0 if self._has_advanced_since_failure() else count_zero_delays(self._run.job)

    def _has_advanced_since_failure(self) -> bool:
        return self._steps.has_advanced(_get_failure_time(self._run.job), since_free_retry=False)

    def note_error(self, call: str, error: Exception) -> dict[str, JSON]:
        """Keep the traceback of a failed attempt, and return the ``cause`` for its record."""
        entry = build_error_entry(error, self._run.job, now=self._services.clock.now())
        self._tracebacks[call] = entry.get("traceback", "")
        return {key: entry[key] for key in ("type", "location", PAUSED_RATES) if key in entry}

    def note_wait(self, call: str, failed_attempts: int, until: datetime, *, is_short: bool) -> None:
        """Note that a call is about to wait for its next attempt, which may park the job."""
        if failed_attempts:
            self._waiting[call] = _Backoff(failed_attempts, call, until, is_short)

    def add_progress(self, ending: Ending) -> Ending:
        """Return an ending with what a ``RetryAfter`` depends on: whether the job has advanced since it last failed."""
        error = ending.error
        if (
            error is None
            or not has_retry_after(error)
            or self._steps.is_read_only
            or not self._steps.has_history
        ):
            return ending
        is_free = ending.handled is None and self._is_free(error)
        return ending._replace(has_advanced=self._has_advanced_since_failure(), is_retry_free=is_free)

    def end(self, ending: Ending, parked_on: Sequence[Wait[object]]) -> None:
        """Store or delete the signals of a job that has returned or has raised ``ending.error``. This blocks."""
        if self._steps.is_read_only or not self._steps.has_history:
            return
        error = ending.error
        backoff = self._find_awaited(error, parked_on)
        free_error = error if ending.is_retry_free else None
        if free_error is not None:
            self._begin_free_retry()
        elif backoff is None and not self._must_clear(ending):
            return
        job, storage = self._run.job, self._services.storage
        try:
            with self._run.uninterrupted(), self._services.gate:
                if free_error is not None:
                    self._store_free_retry(free_error)
                elif backoff:
                    self._store(backoff)
                else:
                    storage.clear_signal(RETRYING_SCOPE, str(job.id))
                    storage.clear_signal(job_scope(job.id), STEP_ERRORS)
        except Exception as failure:  # It must not replace the job's outcome.
            message = "Could not record whether job %s is retrying a step (%s)."
            worker_log.warning(message, job.id, type(failure).__name__, extra=job_log_fields(job))

    def _is_free(self, error: BaseException) -> bool:
        """Return whether an error is a ``RetryAfter`` of a job that has advanced and has the default attempts."""
        job, options, settings = self._run.job, self._run.definition.options, self._services.options
        is_set = settings.is_max_attempts_set or options.max_attempts or options.retry_for
        if is_set or job.max_attempts != settings.max_attempts or not is_only_retry_after(error):
            return False
        return self._steps.has_advanced(_get_failure_time(job), since_free_retry=True) and not is_final(
            error, replace(job, attempt=job.attempt - 1), options
        )

    def _begin_free_retry(self) -> None:
        job = self._run.job
        message = "Job %s (%s) raised RetryAfter after a new step; retrying it without consuming an attempt."
        worker_log.warning(message, job.id, job.kind, extra=job_log_fields(job))
        with self._run.engine():
            # The record tells later runs which steps have been counted, and to delete the signals.
            earlier = sum(name.startswith(FREE_RETRY) for name in self._steps.names())
            self._steps.record(f"{FREE_RETRY}:{earlier + 1}" if earlier else FREE_RETRY, None)

    def _store_free_retry(self, error: BaseException) -> None:
        entry = build_error_entry(error, self._run.job, now=self._services.clock.now())
        steps = entry.get("steps") or [""]
        self._write(self._build_marker(steps[-1], 1, keeps_worker=True), [entry])

    def _find_awaited(
        self, error: BaseException | None, parked_on: Sequence[Wait[object]]
    ) -> _Backoff | None:
        """Return the backoff with the most attempts that the job parks for. Others may have lost a race."""
        if not (self._waiting and isinstance(error, Park | Snooze)):
            return None
        if isinstance(error, Snooze) and not parked_on:
            deadlines: set[datetime | None] = {error.until}
        else:
            deadlines = {wait.deadline for wait in parked_on if not wait.name}  # Only timers have no name.
        awaited = [one for one in list(self._waiting.values()) if one.until in deadlines]
        return max((one for one in awaited if not self._has_outcome(one.call)), default=None)

    def _has_outcome(self, call: str) -> bool:
        return not self._steps.history.steps.keys().isdisjoint((call, FAILED + call))

    def _must_clear(self, ending: Ending) -> bool:
        """Return whether an earlier run may have stored signals that no longer apply."""
        history = self._steps.history
        is_loaded, retries = history.is_loaded, [name for name in history.headers if name.startswith(RETRY)]
        calls = {name.removeprefix(RETRY).rpartition(":")[0] for name in retries}
        resumed = [call for call in calls if not (is_loaded(call) or is_loaded(FAILED + call))]
        if not resumed:
            return is_loaded(FREE_RETRY)
        # If the job's own attempts take over from those of the step, an alert about the step must last.
        job, options = self._run.job, self._run.definition.options
        if isinstance(ending.error, Exception) and not ending.is_final(job, options):
            return all(map(self._has_outcome, resumed))
        return True

    def _store(self, backoff: _Backoff) -> None:
        marker = self._build_marker(backoff.call, backoff.failed_attempts, keeps_worker=backoff.is_short)
        first, last = (self._build_entry(backoff.call, number) for number in (1, backoff.failed_attempts))
        if backoff.call in self._tracebacks:
            last["traceback"] = self._tracebacks[backoff.call]
        else:
            stored = self._services.storage.find_signal([RETRYING_SCOPE], str(self._run.job.id))
            if stored and stored.payload == marker:
                return
        self._write(marker, [first, last])

    def _build_marker(self, call: str, failed_attempts: int, *, keeps_worker: bool) -> dict[str, JSON]:
        """With ``keeps_worker``, a worker with ``--until-empty`` waits for the retry."""
        # Parking gives the job's attempt back.
        return {
            "step": call,
            "attempt": failed_attempts,
            "job_attempt": self._run.job.attempt - 1,
            "keeps_worker": keeps_worker,
        }

    def _write(self, marker: dict[str, JSON], errors: Sequence[dict[str, JSON]]) -> None:
        job, storage, now = self._run.job, self._services.storage, self._services.clock.now()
        if has_secrets(job, self._run.definition):
            errors = [encrypt_entry(entry, self._services.options.encryption_keys) for entry in errors]
        storage.write_signal(job_scope(job.id), STEP_ERRORS, list(map(storable_entry, errors)), now=now)
        storage.write_signal(RETRYING_SCOPE, str(job.id), marker, now=now)

    def _build_entry(self, call: str, number: int) -> dict[str, JSON]:
        """Describe a step's failed attempt like an entry of a job's ``errors``."""
        retry = self._steps.history.steps[f"{RETRY}{call}:{number}"]
        value = read_value(retry)
        cause = {"type": value["error"]["type"], **value.get("cause", {})}
        at = retry.inserted_at or self._services.clock.now()
        error = value["error"]
        if has_secrets(self._run.job, self._run.definition):
            error = read_exception(error, self._services.options.encryption_keys)
        message = error["message"] or cause["type"]
        return {**cause, "error": message, "attempt": number, "at": iso(at), "steps": [call]}
