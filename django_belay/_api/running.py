"""The parts of the API that need the code that runs jobs. Other modules reach them through ``boundary.py``."""

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any

from django_belay._api.divergences import accept as accept_divergence
from django_belay._api.fork import insert_fork
from django_belay._api.replay import replay
from django_belay._api.step_limit import get_demand
from django_belay._compat import django_values
from django_belay.engine.caller.step_definition import StepDefinition
from django_belay.engine.contexts.async_context import get_async_context
from django_belay.engine.contexts.sync_context import get_context
from django_belay.engine.durable import operations  # noqa: F401 - loaded with the rest, for ctx
from django_belay.engine.durable.children.deadlocks import list_blocked
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.running_job import (
    EnqueueCall,
    RunningJob,
    note_data_to_save,
    note_saved,
)
from django_belay.engine.durable.short_calls.foreign_tasks import Task
from django_belay.engine.durable.short_calls.next_call import was_next
from django_belay.engine.durable.step_calls import step_call
from django_belay.engine.durable.step_calls.argument_watch import examine_arguments
from django_belay.engine.durable.suspension import as_timeout
from django_belay.engine.durable.waits.answers import TIMED_OUT, AnswerWait, find_answer
from django_belay.engine.durable.waits.branch_starts import find_start
from django_belay.engine.durable.waits.waiting import wait_for, wait_for_async
from django_belay.engine.execution.run_rules import adopt_rule
from django_belay.engine.execution.starts import note_rejected_input, snooze_for_newer_code
from django_belay.engine.worker.step_timeouts import await_with_timeout, call_with_timeout

__all__ = [
    "TIMED_OUT",
    "AnswerWait",
    "EnqueueCall",
    "RunningJob",
    "Task",
    "accept_divergence",
    "adopt_rule",
    "as_timeout",
    "call_step",
    "find_answer",
    "find_start",
    "get_async_context",
    "get_context",
    "insert_fork",
    "list_blocked",
    "note_data_to_save",
    "note_rejected_input",
    "note_saved",
    "replay",
    "snooze_for_newer_code",
    "wait_for",
    "wait_for_async",
    "was_next",
]


def call_step(
    job_run: DurableRun,
    definition: StepDefinition,
    body: Callable[[], Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> Any:
    """Run or replay a call of a ``@step`` function in a job. For an async step, return a coroutine that does."""
    called_at = monotonic()
    signature, parameters = definition.signature, definition.simple_parameters
    ignored, timeout = definition.ignored, definition.retries.timeout
    try:
        if parameters is not None and not kwargs and len(args) == len(parameters):  # bind() is slow.
            arguments = dict(zip(parameters, args))  # noqa: B905 - The lengths are equal.
        else:
            arguments = signature.bind(*args, **kwargs).arguments
    except TypeError:  # Another decorator may supply or consume arguments.
        arguments = {"*": args, **kwargs}
    demand = get_demand(definition, job_run, arguments) if definition.rate else None
    try:
        fingerprints, objects = examine_arguments(job_run, arguments, ignored, django_values)
        invocation = definition.function, args, kwargs, ignored
        call = step_call.identify(job_run, definition, invocation, fingerprints, objects, arguments, demand)
    except Exception as failure:
        job_run.run.note_engine_error(failure)
        raise
    call.calls.steps.exclude_from_gap(monotonic() - called_at)
    if timeout is not None:
        timed = await_with_timeout if definition.is_async else partial(call_with_timeout, job_run)
        body = partial(timed, body, timeout, call.get_waited_s)
    return step_call.create_coroutine(call, body) if definition.is_async else step_call.run(call, body)
