"""Compare a ``@step`` call with the step history, and repeat its recorded outcome."""

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from django_belay.contract import envelope
from django_belay.contract.job import Step
from django_belay.engine.durable.calls.path_checks import IGNORE_ARGS
from django_belay.engine.durable.compensations import undo
from django_belay.engine.durable.history.exception_records import restore_exception
from django_belay.engine.durable.history.steps import StepSpec
from django_belay.engine.durable.step_calls.argument_watch import compare_arguments
from django_belay.engine.durable.step_calls.identified_call import IdentifiedCall
from django_belay.records.reserved import FAILED, STARTED
from django_belay.records.step_history import CallName, read_header, read_value


def is_recorded(call: IdentifiedCall) -> bool:
    """Return whether the call has a result or a handled failure. This run may have recorded it."""
    steps = call.calls.steps
    steps.forget_if_rolled_back(call.name)
    records = steps.history.steps
    return call.name in records or FAILED + call.name in records or _find_repeat(call) is not None


def _find_repeat(call: IdentifiedCall) -> Step | None:
    """If this call was rolled back and the job then committed an equal one, return that one's record.

    The job retried its transaction, so running the first try again would duplicate the writes.
    """
    steps = call.calls.steps
    if not steps.has_run_before(call.name):
        return None
    name = CallName.parse(call.name)
    for other in steps.history.calls.values():
        path, step, number = CallName.parse(other.call)
        if (path, step) != (name.path, name.step) or other.arguments != call.header.arguments:
            continue
        if call.watch and not call.watch.is_same_work(other):
            continue
        if number > name.number and other.call in steps.history.steps:
            return steps.history.steps[other.call]
    return None


class RecordedCall:
    """What the step history says about a call. It never calls the step's function."""

    def __init__(self, call: IdentifiedCall) -> None:
        self._call = call
        self._calls = call.calls
        self._steps = self._calls.steps

    def reach(self) -> None:
        """Note that the run has made the call, and check it against those of earlier runs."""
        self._steps.earlier_calls.note_step(self._call.name, self._call.outer)
        self._check_history()
        if self._call.name in self._steps.history.handler_calls:
            self._calls.handlers.repeat(
                self._call.name, self._call.outer, is_atomic=self._call.definition.atomic
            )

    def _check_history(self) -> None:
        """Stop the job if an earlier run made another call at this position, and report lesser differences."""
        call = self._call
        recorded = self._steps.history.calls.get(call.header.position)
        if recorded is None:
            return
        if recorded.call != call.name:
            call.raise_mismatch(
                f"an earlier run called {recorded.call!r} at this point",
                "That run may have taken another branch, such as an exception handler. ",
            )
        if not self._has_only_default_attempts():
            compare_arguments(
                call.header, recorded, call.watch, call.definition.ignored, self._reject_arguments
            )

    def _reject_arguments(self, problem: str, advice: str) -> NoReturn:
        has_option = self._call.definition.function.__module__ != "django_belay.approvals"
        self._call.raise_mismatch(problem, advice + IGNORE_ARGS if has_option else advice)

    def _has_only_default_attempts(self) -> bool:
        """Return whether the call would have no record without ``STEP_DEFAULTS``, so that its arguments may change."""
        call = self._call
        records = (call.name, FAILED + call.name, STARTED + call.name)
        return (
            self._steps.history.steps.keys().isdisjoint(records) and call.create_policy().has_default_attempts
        )

    def run(self) -> Any:
        """Return or raise the recorded outcome."""
        try:
            return self._call.job_run.run_step(self._call.name, self._replay)
        finally:
            self._repeat_changes()

    async def run_async(self, extra_wait_s: float) -> Any:
        coordinator = self._call.job_run.coordinator
        try:
            return await coordinator.run_step(self._call.name, partial(self._replay_async, extra_wait_s))
        finally:
            self._repeat_changes()

    def _replay(self) -> Any:
        if self._call.watch:
            self._call.watch.restore(read_header(self._find_outcome()))
        return self._replay_result()

    async def _replay_async(self, extra_wait_s: float) -> Any:
        """If the job cancelled this call, as ``asyncio.timeout()`` does, wait for it to do so again."""
        call = self._call
        failure = self._steps.find(FAILED + call.name)
        cancelled_after_s = read_value(failure).get("cancelled_after") if failure else None
        if cancelled_after_s is not None:
            self._skip_failed()
            await asyncio.sleep(cancelled_after_s + extra_wait_s)
        if self._steps.is_uncharged(call.name):
            return await call.job_run.coordinator.call(self._replay)
        if call.watch:
            call.watch.restore(read_header(self._find_outcome()))
            await call.watch.finish_restoring()
        value = self._replay_result()
        self._calls.simulate_crash()
        return value

    def _skip_failed(self) -> None:
        call = self._call
        self._steps.history.used.add(call.name)
        self._steps.skip(call.name)

    def _find_outcome(self) -> Step:
        call, steps = self._call, self._steps.history.steps
        record = steps.get(FAILED + call.name) or steps.get(call.name) or _find_repeat(call)
        assert record is not None
        return record

    def _repeat_changes(self) -> None:
        call = self._call
        if call.watch and not isinstance(self._calls.stop, Exception):  # It would hide a mismatch.
            record = self._find_outcome()
            if recorded := read_header(record):
                call.watch.replay(call.header, recorded, record.name)

    def _restore(self, stored: Any) -> Exception:
        error = restore_exception(stored, self._call.job_run.services)
        self._call.note_nested_error(error)
        return self._calls.note_restored(error, self._call.outer.parents)

    def _replay_result(self) -> Any:
        call = self._call
        # A failure takes precedence over a value that was recorded too late for the job to see it.
        failure = self._steps.find(FAILED + call.name)
        if failure:
            fields = read_value(failure)
            if "error" not in fields:
                call.raise_mismatch("an earlier run cancelled it")
            self._skip_failed()
            raise self._restore(fields["error"])
        repeat = None if call.name in self._steps.history.steps else _find_repeat(call)
        if repeat:
            self._steps.history.used.add(repeat.name)
            if call.definition.undo:
                header = replace(call.derive_outer_header(), call=repeat.name)
                undo.note_call(call.job_run, call.definition, header, call.values)
            return call.decode(envelope.decode(repeat.value))
        recorded = self._steps.look_up(call.name)
        assert recorded is not None
        value = call.decode(recorded.value)
        self._steps.charge_late(StepSpec(name=call.name, cost=call.definition.cost), value)
        return value
