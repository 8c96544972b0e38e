"""Store the calls of ``ctx.on_abort()``, and run them in a cleanup job once their job has failed or been cancelled."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from inspect import isfunction
from itertools import count, takewhile
from typing import Any
from weakref import WeakKeyDictionary

from asgiref.sync import async_to_sync, iscoroutinefunction

from django_belay.contract import envelope
from django_belay.contract.encryption import decrypt_if_needed, encrypt, is_encrypted
from django_belay.contract.job import JSON, Step
from django_belay.contract.state import is_terminal
from django_belay.engine.durable.attempt import Attempt, current_attempt
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.cleanup import stored_arguments
from django_belay.engine.durable.cleanup.ownership import take_compensations
from django_belay.engine.run import current_run
from django_belay.exceptions import Cancel, ConfigurationError, Snooze
from django_belay.inputs import InputCodec
from django_belay.records.cleanup import COMPENSATING, Cancellation
from django_belay.records.compensations import (
    BLOCK_KEY,
    COMPENSATION,
    DECLARED,
    BlockResult,
    get_ended_step,
    get_withdrawal,
    iter_versions,
)
from django_belay.records.erasure import check_input_not_erased
from django_belay.records.reserved import CLEANUP
from django_belay.records.step_history import Header, read_value
from django_belay.registry import JobDefinition
from django_belay.storage.base import NewStep

# The name of each @step function that a worker defines without running a job.
_step_names: WeakKeyDictionary[Callable[..., Any], str] = WeakKeyDictionary()


def register_step(function: Callable[..., Any], name: str) -> None:
    if current_run.get() is None:
        _step_names[function] = name


def _find_step(module: str, name: str) -> Callable[..., Any] | None:
    """Return the step that a loaded module defines or, if the step has moved, imports."""
    members = set(map(id, list(getattr(sys.modules.get(module), "__dict__", {}).values())))
    steps = [step for step, known in list(_step_names.items()) if known == name and id(step) in members]
    return max(steps, key=lambda step: step.__module__ == module, default=None)


class Compensation:
    """A call that ``ctx.on_abort()`` has stored."""

    def __init__(self, attempt: Attempt, name: str) -> None:
        self._attempt, self._declaration = attempt, name

    def withdraw(self) -> None:
        """Keep the call from running, because the work is final or has been undone in another way."""
        attempt, steps, call = self._attempt, self._attempt.steps, get_withdrawal(self._declaration)
        with attempt.calls.durable(), attempt.run.engine():
            steps.blocks.record_ended(steps)
            if _find_version(attempt, call) is None:
                _record(attempt, call, {})

    async def awithdraw(self) -> None:
        """Async variant of ``withdraw()``."""
        await self._attempt.call_durable(self.withdraw, in_job_thread=self._attempt.may_be_in_transaction)


def declare(
    attempt: Attempt, step: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Compensation:
    """Store a call of a step, unless an earlier run has."""
    if (
        not isfunction(step)
        or step not in _step_names
        or _find_step(step.__module__, _step_names[step]) is not step
    ):
        raise ConfigurationError(
            f"ctx.on_abort() cannot store a call of {getattr(step, '__qualname__', type(step).__name__)}. Pass a "
            "@step function, followed by its arguments. Another worker must be able to find the function, so "
            "define it at the top level of a module that is imported at startup."
        )
    name, keys = _step_names[step], attempt.services.options.encryption_keys
    input, data = stored_arguments.encode(attempt.services, step, args, kwargs, path=name)
    with attempt.calls.durable(), attempt.run.engine():
        attempt.steps.blocks.record_ended(attempt.steps)
        call, declaration = _match(attempt, name, input)
        if declaration is None:
            stored = encrypt(data, keys) if is_encrypted(attempt.job.input) else input
            value = {"module": step.__module__, "step": name, "input": stored}
            declaration = _record(attempt, call, value)
    return Compensation(attempt, declaration)


def _match(attempt: Attempt, step: str, input: JSON) -> tuple[str, str | None]:
    """Number a call of ``ctx.on_abort()``. Return its name, and the record that it can use instead of a new one."""
    calls = attempt.calls
    while True:
        call = COMPENSATION + calls.local_name(f"{step}()")
        record = _find_version(attempt, call)
        if record is None:
            return call, _find_repeat(attempt, call, input)
        result, is_equal = _get_block_result(attempt, record), _has_input(attempt, record, input)
        if is_equal:
            return call, None if result == BlockResult.MIXED else record
        if not calls.sequence.parents:  # In a step, each attempt may have done different work to undo.
            break
    if result != BlockResult.COMMITTED:  # After a rollback, a row can get another ID.
        return call, None
    calls.diverge(f"It passed other arguments to ctx.on_abort() for {step!r}.", path_checks.CURE)
    return call, record


def _find_version(attempt: Attempt, call: str) -> str | None:
    """Return a call's latest record that was not discarded."""
    versions = takewhile(attempt.steps.find, iter_versions(call))
    valid = [name for name in versions if _get_block_result(attempt, name) != BlockResult.DISCARDED]
    return valid[-1] if valid else None


def _find_repeat(attempt: Attempt, call: str, input: JSON) -> str | None:
    """If a call was discarded and the job then retried its transaction, return the equal record of that try."""
    prefix, _, number = call.rpartition("#")
    later = (f"{prefix}#{other}" for other in count(int(number)))
    for other in takewhile(attempt.steps.find, later):
        record = _find_version(attempt, other)
        if record and _has_input(attempt, record, input):
            return record
    return None


def _get_block_result(attempt: Attempt, record: str) -> BlockResult:
    """Return how a record's block ended, or ``COMMITTED`` if it is open or this run cannot write records."""
    ended = attempt.steps.find(get_ended_step(record))
    is_replay = attempt.calls.cleanup.is_cleanup_job or attempt.steps.is_read_only
    return BlockResult(read_value(ended)) if ended and not is_replay else BlockResult.COMMITTED


def _has_input(attempt: Attempt, record: str, input: JSON) -> bool:
    stored = read_value(attempt.steps.history.steps[record])["input"]
    return bool(decrypt_if_needed(stored, attempt.services.options.encryption_keys) == input)


def _record(attempt: Attempt, call: str, value: dict[str, JSON]) -> str:
    """Write the next version of a declaration or withdrawal, and return its name."""
    calls, steps = attempt.calls, attempt.steps
    if attempt.run.job.kind.startswith(CLEANUP):
        calls.check_cancel()
        raise ConfigurationError("A cleanup job cannot declare or withdraw a compensation.")
    name = next(version for version in iter_versions(call) if not steps.find(version))
    if steps.blocks.add(name, steps):
        value = {**value, BLOCK_KEY: steps.blocks.list_latest(steps)}
    steps.defers_cancel = True
    calls.record_started(calls.sequence)
    try:
        if not steps.find(DECLARED):
            steps.record(DECLARED, None)
    finally:  # An exceeded budget stops the job at its next record, but the work is already done.
        steps.record(name, Header(parents=calls.sequence.parents).wrap(value))
    return name


def get_definition(original: JobDefinition) -> JobDefinition:
    """Return the definition of the cleanup job that runs the compensations of a kind."""
    options = replace(original.options, retry_on=None, give_up_on=())
    return JobDefinition(
        kind=original.kind,
        function=_compensate,
        codec=InputCodec.for_function(_compensate),
        options=options,
        takes_context=False,
        uses_worker_loop=original.uses_worker_loop,
    )


def _compensate(**_input: Any) -> None:
    attempt = current_attempt.get()
    assert attempt is not None
    with attempt.run.engine():
        attempt.steps.check_status()  # If the budget is exceeded, the job can still be retried with a higher one.
        records = attempt.steps.retry(partial(_take_over, attempt))
    for call in map(read_value, records):
        step = _find_step(call["module"], call["step"])
        if step is None:
            raise LookupError(f"The compensation {call['step']!r} is no longer a step of {call['module']}.")
        input = decrypt_if_needed(call["input"], attempt.services.options.encryption_keys)
        function = partial(step, **stored_arguments.decode(attempt.services, step, input))
        if iscoroutinefunction(step):
            async_to_sync(_await)(function)
        else:
            function()


async def _await(function: Callable[[], Any]) -> None:
    await function()


def _take_over(attempt: Attempt) -> list[Step]:
    """Keep the aborted job from being retried and return its compensations, unless it has been retried."""
    own, storage, now = attempt.run.job, attempt.services.storage, attempt.services.clock.now()
    abort = Cancellation.handled_by(own.kind, own.unique_key)
    assert abort is not None
    job = storage.get_job(abort.job_id)
    check_input_not_erased(job.id, job.input)
    is_current = job.state in ("failed", "cancelled") and Cancellation.latest(job.id, job.errors) == abort
    if not (is_current or storage.find_step(job.id, COMPENSATING)):
        raise Cancel("the job was retried")
    marker = NewStep(name=COMPENSATING, value=envelope.encode(abort.number))
    written = storage.put_step(job.id, marker, now=now)
    if written.value != marker.value or written.status.state == "succeeded":
        raise Cancel("the job was retried")
    if not is_terminal(written.status.state):  # It was retried at the same moment, and stops at the marker.
        raise Snooze(now + timedelta(seconds=attempt.services.options.sweep_interval_s))
    return take_compensations(storage, job.id, now)
