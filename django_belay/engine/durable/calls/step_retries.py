"""Decide whether a step that has raised an exception gets another attempt, and where the job waits for it.

A short backoff can be spent *in place*: to the rest of the job, the step only seems to take longer. Otherwise the
job is suspended, and a new run replays its way back to the step, which also rebuilds the step's arguments.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

from django_belay.contract.job import Job
from django_belay.engine.durable.attempt import Attempt
from django_belay.engine.durable.calls.sequences import CallSequence
from django_belay.engine.outcomes import is_final
from django_belay.exceptions import SignalTimeout
from django_belay.registry import JobOptions

#: The exceptions that are an expected result instead of a failure. Default attempts don't apply to them.
expected_errors: set[type[Exception]] = {SignalTimeout}
#: How often a backoff in place checks whether the job has been cancelled or the worker is stopping.
CHECK_INTERVAL_S = 0.5


class RetryPolicy:
    """The retry options of a step in one run: its own, and ``STEP_DEFAULTS`` for those that it doesn't set.

    Attributes:
        has_default_attempts: Whether the step is retried only because of the setting.
        checks_repeatability: Whether to check that a failed attempt can be repeated in the same run. A step that only sets
            ``max_attempts`` always backs off like a sleep.
    """

    def __init__(self, attempt: Attempt, options: JobOptions, given: Collection[str]) -> None:
        self._attempt = attempt
        defaults: Mapping[str, Any] = attempt.services.options.step_defaults
        if attempt.run.definition.extension:  # Celery's tasks decide on their own retries.
            defaults = {}
        defaults = {name: value for name, value in defaults.items() if name not in given}
        self.options = replace(options, **defaults)
        self.has_default_attempts = "max_attempts" in defaults
        self.checks_repeatability = self.has_default_attempts or bool(self.options.wait_in_place)

    def allows_retry(
        self, error: Exception, job: Job, caller: CallSequence, nested_errors: Collection[BaseException]
    ) -> bool:
        """Return whether the step gets another attempt.

        Args:
            job: The job, with the step's ``attempt`` and ``max_attempts`` in place of its own.
            nested_errors: The exceptions of the steps that this one called. They have had their attempts.
        """
        if is_final(error, job, self.options):
            return False
        if not self.has_default_attempts:
            return True
        run = self._attempt.run
        if run.job.max_attempts == 1 or is_final(error, job, run.definition.options):
            return False
        for sequence in caller.chain():
            if sequence.step and sequence.step.options and is_final(error, job, sequence.step.options):
                return False
        if isinstance(error, tuple(expected_errors)):
            return False
        return _find_origins(error).isdisjoint(map(id, nested_errors))

    def is_short(self, until: datetime) -> bool:
        """Return whether a backoff is short enough to be spent in place."""
        limit_s = self.options.wait_in_place or 0
        return limit_s > 0 and (until - self._attempt.services.clock.now()).total_seconds() <= limit_s


def _find_origins(error: BaseException) -> set[int]:
    """Return the IDs of an exception and of those that it wraps."""
    pending, found = [error], set()
    for one in pending:
        if id(one) not in found:
            found.add(id(one))
            pending += [other for other in (one.__cause__, one.__context__) if other is not None]
            pending += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
    return found


def wait_in_place(attempt: Attempt, until: datetime) -> bool:
    """Block until a backoff has ended. Return false if the job must be suspended instead."""
    for delay_s in _split_backoff(attempt, until):
        if _must_stop(attempt):
            return False
        with attempt.run.timeout_paused():
            time.sleep(delay_s)
    return True


async def wait_in_place_async(attempt: Attempt, until: datetime) -> bool:
    for delay_s in _split_backoff(attempt, until):
        if await attempt.coordinator.call(lambda: _must_stop(attempt)):
            return False
        with attempt.run.timeout_paused():
            await asyncio.sleep(delay_s)
    return True


def _split_backoff(attempt: Attempt, until: datetime) -> Iterator[float]:
    if attempt.services.skips_backoffs:
        return
    left_s = (until - attempt.services.clock.now()).total_seconds()
    deadline = time.monotonic() + left_s
    while left_s > 0:
        yield min(left_s, CHECK_INTERVAL_S)
        left_s = deadline - time.monotonic()


def _must_stop(attempt: Attempt) -> bool:
    """Return whether the run or the worker is stopping. As before a step, this can raise an ``Interrupt``."""
    with attempt.run.engine():
        attempt.steps.check_status()
    waits = attempt.services.in_place_waits
    is_shutting_down = waits is not None and waits.is_closed
    return is_shutting_down or attempt.steps.is_cancel_requested or attempt.calls.stop is not None
