"""Decide whether a step that has raised an exception gets another attempt, and where the job waits for it.

A short backoff can be spent *in place*: to the rest of the job, the step only seems to take longer. Otherwise the
job is suspended, and a new run replays its way back to the step, which also rebuilds the step's arguments.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from django_belay._compat.frames import find_related
from django_belay.contract.error_entry import FAILING_SINCE
from django_belay.contract.job import Job, Step
from django_belay.engine.caller.error_sets import ErrorSet
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.endings.outcomes import delay_after, is_final
from django_belay.engine.endings.periods import Period
from django_belay.exceptions import SignalTimeout
from django_belay.records.step_history import read_value
from django_belay.registry import JobOptions

#: The exceptions that are an expected result instead of a failure. Default attempts don't apply to them.
expected_errors: set[type[Exception]] = {SignalTimeout}
#: Default attempts continue in a run until the failed ones have taken this share of the time that it has left.
MAX_FAILED_SHARE = 0.1
#: A callback can only be retried in place. This is its longest backoff if the step has no ``wait_in_place``.
MAX_CALLBACK_DELAY_S = 5.0


class RetryPolicy:
    """The retry options of a step in one run: its own, and ``STEP_DEFAULTS`` for those that it doesn't set.

    Attributes:
        has_default_attempts: Whether the step is retried only because of the setting.
        checks_repeatability: Whether to check that a failed attempt can be repeated in the same run. A step that only sets
            ``max_attempts`` always backs off like a sleep.
    """

    def __init__(self, job_run: DurableRun, options: JobOptions, given: Collection[str]) -> None:
        self._job_run = job_run
        defaults: Mapping[str, Any] = job_run.services.options.step_defaults
        if job_run.run.definition.extension:  # Celery's tasks decide on their own retries.
            defaults = {}
        defaults = {name: value for name, value in defaults.items() if name not in given}
        self.options = replace(options, **defaults)
        self.has_default_attempts = "max_attempts" in defaults and not options.retry_for
        self.checks_repeatability = self.has_default_attempts or bool(self.options.wait_in_place)

    def allows_retry(self, error: Exception, job: Job, caller: CallSequence, nested_errors: ErrorSet) -> bool:
        """Return whether the step gets another attempt.

        Args:
            job: The job, with the step's ``attempt`` and ``max_attempts`` in place of its own.
            nested_errors: The exceptions of the steps that this one called. They have had their attempts.
        """
        if is_final(error, job, self.options):
            return False
        if not self.has_default_attempts:
            return True
        run = self._job_run.run
        runs_once = run.job.max_attempts == 1 and not run.definition.options.retry_for
        if runs_once or is_final(error, job, run.definition.options):
            return False
        for sequence in caller.chain():
            if sequence.step and sequence.step.options and is_final(error, job, sequence.step.options):
                return False
        if isinstance(error, tuple(expected_errors)):
            return False
        return not nested_errors.select(find_related([error]).values())

    def find_period(self, last_retry: Step | None, now: datetime) -> Period | None:
        """Return the period of ``retry_for``, given the record of the call's previous attempt."""
        if not self.options.retry_for:
            return None
        value, since = read_value(last_retry) if last_retry else {}, None
        if FAILING_SINCE in value:
            since = datetime.fromisoformat(value[FAILING_SINCE])
            if self._job_run.services.skips_backoffs:  # A backoff that took no time must still count.
                since -= max(datetime.fromisoformat(value["until"]) - now, timedelta(0))
        return Period.measure(self.options.retry_for, since, now)

    def get_callback_delay(self, error: Exception, attempt: int, caller: CallSequence) -> float | None:
        """Return the seconds until the next attempt of the step's ``on_commit()`` callback, if it gets one."""
        options, services = self.options, self._job_run.services
        job = replace(self._job_run.run.job, attempt=attempt, max_attempts=options.max_attempts or 1)
        # It can't wait for as long as retry_for would, so it has the default attempts instead.
        if attempt >= job.max_attempts or not self.allows_retry(error, job, caller, ErrorSet()):
            return None
        backoff = options.backoff or services.options.backoff
        delay = delay_after(error, backoff, job, now=services.clock.now(), zero_delays=0)
        return min(delay.total_seconds(), options.wait_in_place or MAX_CALLBACK_DELAY_S)

    def may_exceed_timeout(self) -> bool:
        """Return whether a default attempt might time out in this run, although it would fit in a new one."""
        run = self._job_run.run
        timeout_s = run.definition.options.timeout
        is_enforced = not self._job_run.services.skips_backoffs
        if timeout_s is None or not (self.has_default_attempts and is_enforced):
            return False
        left_s = timeout_s - run.elapsed_s
        return self._job_run.failed_s > MAX_FAILED_SHARE * left_s or (self.options.timeout or 0) > left_s

    def is_short(self, until: datetime) -> bool:
        """Return whether a backoff is short enough to be spent in place."""
        limit_s = self.options.wait_in_place or 0
        return limit_s > 0 and (until - self._job_run.services.clock.now()).total_seconds() <= limit_s
