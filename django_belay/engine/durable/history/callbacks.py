"""Retry a step's ``on_commit()`` callbacks, and stop the job if one is lost.

The step is recorded by then, and its callbacks exist only in memory, so their attempts can't wait for another run.
``$sharing:callback:<step>:due`` commits with the step, and a callback's first failure writes ``$sharing:callback:<n>``.
The end of the callbacks, or that one's success, adds ``:done``. A run that finds a record without it diverges, until an
operator accepts that. A cleanup job gets a warning instead, so that its other undos still run.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import count
from typing import TYPE_CHECKING, TypeAlias

from django_belay.contract import envelope
from django_belay.contract.job import JSON, Step
from django_belay.engine.run import Run, has_secrets
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.records.acceptance import LOST_CALLBACK
from django_belay.records.reserved import CALLBACK, CLEANUP
from django_belay.records.step_history import read_value
from django_belay.storage.base import NewStep

if TYPE_CHECKING:
    from django_belay.engine.durable.history.steps import Steps

#: Takes an attempt's exception and number, and returns the seconds until the next attempt, if there is one.
GetDelay: TypeAlias = Callable[[Exception, int], float | None]

CURE = "The step is recorded, so no retry calls it again. Do the callback's work by hand, and then accept the divergence."
_CHECK = "Check whether its work is missing."
_DUE, _DONE = ":due", ":done"
_TICK_S = 0.05


def iter_lost(records: dict[str, Step], job_id: int) -> Iterator[str]:
    """Yield the differences for a job's lost callbacks. Its cleanup job has its records too, but is not stopped."""
    return (value for value in _iter_open(records, job_id) if isinstance(value, str))


def warn_of_lost(steps: Steps, job_id: int) -> None:
    """Report the lost callbacks that don't stop the job."""
    for value in _iter_open(steps.history.steps, job_id):
        if isinstance(value, dict):
            steps.divergences.warn(value["warning"], _CHECK)


def _iter_open(records: dict[str, Step], job_id: int) -> Iterator[JSON]:
    for name, step in records.items():
        is_open = name.startswith(CALLBACK) and not name.endswith(_DONE)
        if is_open and step.job_id == job_id and name + _DONE not in records:
            yield read_value(step)


class Callbacks:
    """Implements ``CallbackRunner`` for one step."""

    def __init__(
        self, run: Run, services: Services, steps: Steps, name: str, get_delay: GetDelay | None
    ) -> None:
        self._run, self._services, self._steps = run, services, steps
        self._name, self._get_delay = name, get_delay
        self._may_stop = not run.job.kind.startswith(CLEANUP)
        # For each transaction whose callbacks have yet to end, whether they are all robust.
        self._pending: list[bool] = []
        self._due = ""

    def begin(self, *, is_robust: bool) -> None:
        self._pending.append(is_robust)

    def build_due(self) -> NewStep | None:
        """Return the record to write in the step's transaction, if the step has callbacks."""
        if not self._pending:
            return None
        attempt = self._run.job.attempt  # Accepting a divergence covers all equal ones.
        problem = f"Step {self._name!r} {LOST_CALLBACK} may not have run, because attempt {attempt} was interrupted."
        value = problem if self._may_stop and not all(self._pending) else {"warning": problem}
        self._due = f"{CALLBACK}{self._name}{_DUE}"
        return NewStep(name=self._due, value=envelope.encode(value))

    def end(self) -> None:
        self._pending.pop()
        if self._due and not self._pending:
            self._steps.record_quietly(self._due + _DONE, None)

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
        if self._may_stop:
            self._stop(self._record_failure(what))
        else:
            self._warn(what, is_robust=False)
        self.end()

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
            number = 1 + sum(name.startswith(CALLBACK) and not name.endswith((_DUE, _DONE)) for name in names)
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
        self._steps.divergences.warn(f"Step {self._name!r} committed, but its {callback} {what}.", _CHECK)
        with self._run.uninterrupted():
            self._steps.retry(self._steps.divergences.save)
