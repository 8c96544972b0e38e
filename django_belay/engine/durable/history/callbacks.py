"""Retry a step's ``on_commit()`` callbacks, and stop the job if one is lost.

The step is recorded by then, and its callbacks exist only in memory, so their attempts can't wait for another run. A
callback's first failure writes ``$sharing:callback:<n>``, and a later success adds ``:done``. A run that finds only
the first record diverges, until an operator accepts that. A cleanup job gets a warning instead, so that
its other undos still run.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import count
from typing import TYPE_CHECKING, TypeAlias

from django_belay.contract.job import Step
from django_belay.engine.run import Run, has_secrets
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.records.acceptance import LOST_CALLBACK
from django_belay.records.reserved import CALLBACK, CLEANUP
from django_belay.records.step_history import read_value

if TYPE_CHECKING:
    from django_belay.engine.durable.history.steps import Steps

#: Takes an attempt's exception and number, and returns the seconds until the next attempt, if there is one.
GetDelay: TypeAlias = Callable[[Exception, int], float | None]

CURE = "The step is recorded, so no retry calls it again. Do the callback's work by hand, and then accept the divergence."
_DONE = ":done"
_TICK_S = 0.05


def iter_lost(records: dict[str, Step], job_id: int) -> Iterator[str]:
    """Yield the differences for a job's lost callbacks. Its cleanup job has its records too, but is not stopped."""
    for name, step in records.items():
        is_failure = name.startswith(CALLBACK) and not name.endswith(_DONE)
        if is_failure and step.job_id == job_id and name + _DONE not in records:
            yield str(read_value(step))


class Callbacks:
    """Implements ``CallbackRunner`` for one step."""

    def __init__(
        self, run: Run, services: Services, steps: Steps, name: str, get_delay: GetDelay | None
    ) -> None:
        self._run, self._services, self._steps = run, services, steps
        self._name, self._get_delay = name, get_delay
        self._may_stop = not run.job.kind.startswith(CLEANUP)

    def call(self, callback: Callable[[], object], *, is_robust: bool) -> None:
        record = None
        for attempt in count(1):
            try:
                callback()
                break
            except Exception as error:
                message = "An on_commit() callback of step %r of job %s raised an exception on attempt %s."
                job = self._run.job
                shown = None if has_secrets(job, self._run.definition) else error
                worker_log.warning(
                    message, self._name, job.id, attempt, exc_info=shown, extra=job_log_fields(job)
                )
                what = f"raised {type(error).__name__}"
                if record is None and self._may_stop and not is_robust:
                    record = self._record_failure(what)
                if not self._back_off(error, attempt):
                    return self._stop(record) if record else self._warn(what, is_robust=is_robust)
        if record:
            self._steps.record_quietly(record + _DONE, None)
        return None

    def skip(self) -> None:
        what = "was skipped because an earlier callback raised an exception"
        return self._stop(self._record_failure(what)) if self._may_stop else self._warn(what, is_robust=False)

    def _back_off(self, error: Exception, attempt: int) -> bool:
        """Wait for the next attempt, and return whether to make it."""
        delay_s = self._get_delay(error, attempt) if self._get_delay else None
        if delay_s is None:
            return False
        end = time.monotonic() + (0 if self._services.skips_backoffs else delay_s)
        while time.monotonic() < end and not self._run.is_interrupted:
            time.sleep(_TICK_S)
        return not self._run.is_interrupted

    def _record_failure(self, what: str) -> str:
        with self._steps.write_lock:
            names = self._steps.names()
            number = 1 + sum(name.startswith(CALLBACK) and not name.endswith(_DONE) for name in names)
            # Accepting a divergence covers all equal ones, so each of a job's failures needs its own text.
            suffix = f" (failure {number} of this job)" if number > 1 else ""
            record = f"{CALLBACK}{number}"
            problem = f"Step {self._name!r} {LOST_CALLBACK} {what}{suffix}."
            self._steps.record_quietly(record, problem)
        return record

    def _stop(self, record: str) -> None:
        """Stop the job at its next call. Raising an exception here would skip the remaining callbacks."""
        self._steps.divergences.note(str(read_value(self._steps.history.steps[record])), CURE)

    def _warn(self, what: str, *, is_robust: bool) -> None:
        callback = "robust on_commit() callback" if is_robust else "on_commit() callback"
        self._steps.divergences.warn(
            f"Step {self._name!r} committed, but its {callback} {what}.",
            "Check whether its work is missing.",
        )
        with self._run.uninterrupted():
            self._steps.retry(self._steps.divergences.save)
