"""The cleanup job that runs the compensations of a job that has failed or been cancelled."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction

from django_belay.contract import envelope
from django_belay.contract.job import JSON, Step
from django_belay.contract.json_value import JsonError
from django_belay.contract.state import is_terminal
from django_belay.engine.durable.attempt import Attempt, current_attempt
from django_belay.engine.durable.cleanup import known_steps, stored_arguments
from django_belay.engine.durable.cleanup.compensations import RESULT, decrypt
from django_belay.engine.durable.cleanup.ownership import take_compensations
from django_belay.exceptions import Cancel, InvalidInput, Snooze
from django_belay.inputs import InputCodec
from django_belay.inputs.signatures import read_signature
from django_belay.records.cleanup import COMPENSATING, Cancellation
from django_belay.records.compensations import (
    find_undone_step,
    get_recorded,
)
from django_belay.records.erasure import check_input_not_erased
from django_belay.records.step_history import read_value
from django_belay.registry import JobDefinition
from django_belay.storage.base import NewStep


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
        declarations, recorded = attempt.steps.retry(partial(_take_over, attempt))
    for declaration in declarations:
        call = read_value(declaration)
        step = known_steps.find_step(call["module"], call["step"])
        if step is None:
            problem = f"The compensation {call['step']!r} is no longer a step of {call['module']}."
            raise attempt.calls.mismatch(LookupError(problem), problem)
        undone = find_undone_step(declaration.name)
        try:
            if undone:
                arguments = _read_undo_arguments(attempt, step, call, recorded.get(undone))
            else:
                arguments = stored_arguments.decode(attempt.services, step, decrypt(attempt, call["input"]))
        except (InvalidInput, JsonError) as error:
            attempt.calls.mismatch(
                error, f"The compensation {call['step']!r} no longer accepts its stored arguments."
            )
            raise
        function = partial(step, **arguments)
        if iscoroutinefunction(step):
            async_to_sync(_await)(function)
        else:
            function()


def _read_undo_arguments(
    attempt: Attempt, undo: Callable[..., Any], call: Mapping[str, JSON], result: Step | None
) -> dict[str, Any]:
    input = decrypt(attempt, call["arguments"])
    arguments = stored_arguments.decode(attempt.services, undo, input, omit=[RESULT])
    if RESULT not in read_signature(undo).parameters:
        return arguments
    definition = known_steps.find_undone(undo, call["undoes"])
    if definition is None:
        problem = f"The compensation {call['step']!r} is no longer the undo of a step {call['undoes']!r}."
        raise attempt.calls.mismatch(LookupError(problem), problem)
    return {**arguments, RESULT: None if result is None else definition.codec.decode(read_value(result))}


async def _await(function: Callable[[], Any]) -> None:
    await function()


def _take_over(attempt: Attempt) -> tuple[list[Step], dict[str, Step]]:
    """Keep the aborted job from being retried and return its compensations and records, unless it was retried."""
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
    return take_compensations(storage, job.id, now), get_recorded(storage.get_steps(job.id))
