"""The ``@step`` decorator, and functions for code that runs under a job without its ``ctx``."""

from __future__ import annotations

import functools
import inspect
import threading
import uuid
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, overload

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.core.files import File

import django_belay
from django_belay._api import rate_options
from django_belay._api.boundary import running
from django_belay._api.options import check_errors, merge_options
from django_belay.contract.money import Cost
from django_belay.engine.caller import known_steps
from django_belay.engine.caller.current import current_job_run, join_submitter
from django_belay.engine.caller.file_types import file_types
from django_belay.engine.caller.sequences import CallSequence, RunningStep, StepInfo, current_sequence
from django_belay.engine.caller.step_definition import CostOption, Estimate, StepDefinition, check_step_name
from django_belay.engine.caller.threads import find_starter
from django_belay.engine.enqueueing.rows import Spawnable
from django_belay.engine.options import Backoff
from django_belay.engine.run import current_run
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import ConfigurationError
from django_belay.inputs.signatures import read_signature
from django_belay.parsing.durations import Duration
from django_belay.registry import JobOptions

if TYPE_CHECKING:
    from django_belay.engine.durable.durable_run import DurableRun

__all__ = [
    "StepInfo",
    "apatched",
    "current_async_context",
    "current_context",
    "current_step",
    "next_call_was",
    "patched",
    "step",
]

_Errors = type[Exception] | Sequence[type[Exception]]

_JOB_OPTIONS = ("timeout", "max_attempts", "retry_for", "backoff", "retry_on", "give_up_on", "wait_in_place")
# The attribute that has a step's name. Bound methods and the wrappers of other decorators have it too.
_STEP_NAME = "_belay_step_name"

#: The steps that are defined at module or class level, for the system checks.
definitions: list[StepDefinition] = []
#: Whether this process exists to run jobs, so that an unknown thread was probably started by one.
is_worker = False

file_types.add(File)


@overload
def step[F: Callable[..., Any]](function: F, /) -> F: ...
@overload
def step[F: Callable[..., Any]](
    *,
    name: str | None = None,
    cost: CostOption = None,
    atomic: bool = False,
    ignore_args: Collection[str] = (),
    timeout: Duration | None = None,
    max_attempts: int = ...,
    retry_for: Duration | None = None,
    backoff: Backoff | None = None,
    retry_on: _Errors | None = None,
    give_up_on: _Errors = (),
    no_effect_on: _Errors = (),
    wait_in_place: Duration | None = None,
    rate: str | Sequence[str] | None = None,
    rate_key: rate_options.RateKey = None,
    estimate: Estimate = None,
    undo: Callable[..., Any] | None = None,
    undo_unfinished: bool = False,
) -> Callable[[F], F]: ...
def step(function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
    """Make a function or method, sync or async, a durable step.

    Under a job, each call is numbered and its result is recorded. Later runs of the job get that result,
    converted to the annotated return type, without calling the function. Outside a job, the function runs
    normally and the options have no effect. The options are:

    - ``name``: The name in the step history. Defaults to the function's name.
    - ``cost``: A ``Cost`` to charge to the job's budget, or a callable that computes it from the result.
    - ``atomic``: Commit the function's ORM writes and the step's record in one transaction. Requires a
      synchronous function.
    - ``ignore_args``: The parameters that are not compared between runs. A recorded call is
      replayed whatever their values are.
    - ``undo``: A step that undoes each finished call if the job is cancelled or fails for good. It gets the
      arguments that it names, and the return value as ``result``. A job that has work to undo is frozen instead of
      failing, unless it or a child job has ended with a cancellation, a missed deadline, ``ctx.fail()``, an error in
      the job's ``give_up_on``, an exceeded budget or an uncaught ``SignalTimeout``.
    - ``undo_unfinished``: Also undo a call that failed, was interrupted or was rolled back, instead of
      reporting it. ``result`` is then ``None``.
    - ``no_effect_on``: The exception classes that show that an attempt had no effect, such as a declined card. A
      call whose attempts all raised one of them is neither undone nor reported.
    - ``rate``: The name of a limit in ``BELAY["RATES"]``, or a list of names. Each attempt waits until all have room.
    - ``rate_key``: For the limits per key, the parameter that holds the key, or a callable that computes it from
      the arguments.
    - ``estimate``: The ``Cost`` that counts against quotas of tokens and caps until the actual cost is known, or a
      callable that computes it from the arguments. Defaults to ``cost``. If ``cost`` is a callable, a cap
      uses the cost of the key's most expensive call in the period instead.
    - ``timeout``: The duration after which an attempt is interrupted and raises ``StepTimeout``.
    - ``retry_for``: How long exceptions are retried, counted from the first. Use it in place of ``max_attempts``.
    - ``max_attempts``: The number of attempts before an exception reaches the caller. Defaults to 3.
    - ``backoff``, ``retry_on``, ``give_up_on``: As for ``@job``, but for the step's own attempts. They neither
      stop the job's retries nor run its compensations.
    - ``wait_in_place``: The longest wait that is spent in the current run instead of suspending the job.
      Defaults to 5 seconds.

    ``BELAY["STEP_DEFAULTS"]`` changes the defaults of the last five options.

    Raises:
        ConfigurationError: An option is unknown or invalid.
    """
    if function is None:
        return lambda function: _decorate(function, **options)
    return _decorate(function, **options)


def _decorate(
    function: Callable[..., Any],
    *,
    name: str | None = None,
    cost: CostOption = None,
    atomic: bool = False,
    ignore_args: Collection[str] = (),
    rate: str | Sequence[str] | None = None,
    rate_key: rate_options.RateKey = None,
    estimate: Estimate = None,
    undo: Callable[..., Any] | None = None,
    undo_unfinished: bool = False,
    no_effect_on: _Errors = (),
    **options: Any,
) -> Callable[..., Any]:
    if not (inspect.isfunction(function) or inspect.ismethod(function)):
        raise ConfigurationError(f"@step must directly decorate a function, got {function!r:.60}.")
    where = f"@step on {function.__module__}.{function.__qualname__}"
    signature, is_async = read_signature(function), iscoroutinefunction(function)
    ignored = {ignore_args} if isinstance(ignore_args, str) else set(ignore_args)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigurationError(f"{where}: a generator cannot be a step. Return a list instead.")
    if atomic and is_async:
        raise ConfigurationError(f"{where}: atomic=True needs a synchronous function.")
    if not (cost is None or isinstance(cost, Cost) or callable(cost)):
        raise ConfigurationError(f'{where}: cost must be a Cost, such as Cost(usd="0.40"), or a callable.')
    if unknown := ignored - signature.parameters.keys():
        raise ConfigurationError(f"{where}: ignore_args names the unknown parameter {min(unknown)!r}.")
    limits = rate_options.check_options(rate, rate_key, estimate, signature, where=where)
    name = function.__name__ if name is None else name
    check_step_name(name)
    allowed = (
        *_JOB_OPTIONS,
        "name",
        "cost",
        "atomic",
        "ignore_args",
        "rate",
        "rate_key",
        "estimate",
        "undo",
        "undo_unfinished",
        "no_effect_on",
    )
    retries = merge_options(JobOptions(), options, where=where, allowed=allowed)
    given = {option for option, value in options.items() if value is not None}
    if {"max_attempts", "retry_for"} <= given:
        raise ConfigurationError(f"{where}: retry_for replaces max_attempts, so set only one of them.")
    definition = StepDefinition(
        function=function,
        signature=signature,
        is_async=is_async,
        name=name,
        cost=cost,
        atomic=atomic,
        ignored=ignored,
        retries=retries,
        given=given,
        rate=limits,
        rate_key=rate_key,
        estimate=estimate,
        undo=undo,
        undo_unfinished=undo_unfinished,
        no_effect_on=check_errors(f"{where}: no_effect_on", no_effect_on),
        is_defined_at_startup=known_steps.is_startup(),
    )
    known_steps.check_undo(definition, where=where)
    if "<" not in function.__qualname__:  # A local function may be defined again for every job.
        definitions.append(definition)

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        body = functools.partial(function, *args, **kwargs)
        if (job_run := current_job_run.get() or join_submitter()) is None:
            starter = find_starter()
            if starter and starter.is_daemon:
                starter.threads.note_unrecorded(name, starter.sequence)
            elif starter:
                call = starter.call_async if is_async else starter.call
                return call(functools.partial(wrapper, *args, **kwargs))
            if is_worker and current_run.get() is None:
                _report_unknown_thread(name, has_cost=cost is not None)
            random_key = f"belay-{uuid.uuid4().hex}"
            sequence = CallSequence(step=RunningStep(name, 1, lambda: random_key))
            return _await_in(sequence, body) if is_async else sequence.call(body)
        return running.call_step(job_run, definition, body, args, kwargs)

    known_steps.register(wrapper, definition)
    vars(wrapper)[_STEP_NAME] = name
    return markcoroutinefunction(wrapper) if is_async else wrapper


def _report_unknown_thread(name: str, *, has_cost: bool) -> None:
    """Reject or warn of a step in a thread that is not known to work for a running job."""
    thread = threading.current_thread()
    if thread is threading.main_thread() or thread.name.startswith("belay-"):
        return
    problem = (
        f"Step {name!r} was called in a thread that belongs to no running job, so it cannot be recorded or "
        "charged. Use a ThreadPoolExecutor, or call it with contextvars.copy_context().run."
    )
    if has_cost:
        raise ConfigurationError(problem)
    _warn_once(problem)


@functools.cache
def _warn_once(message: str) -> None:
    worker_log.warning("%s", message)


async def _await_in(sequence: CallSequence, function: Callable[[], Any]) -> Any:
    with sequence.entered():
        return await function()


def current_step() -> StepInfo:
    """Return the innermost running ``@step`` call. Raise ``ConfigurationError`` if there is none.

    In a job, the call's idempotency key is recorded when it is first read, which takes one write.
    """
    sequence = current_sequence.get()
    if sequence is None or sequence.step is None:
        raise ConfigurationError("current_step() must be called from a @step function.")
    return sequence.step.create_info()


def current_context() -> django_belay.JobContext:
    """Return the running job's context for synchronous code. Raise ``ConfigurationError`` outside a job."""
    return running.get_context(require_job_run())


def current_async_context() -> django_belay.AsyncJobContext:
    """Return the running job's context for async code. Raise ``ConfigurationError`` outside a job."""
    return running.get_async_context(require_job_run())


def require_job_run() -> DurableRun:
    """Return the engine's state of the running job. Internal."""
    if (job_run := current_job_run.get()) is None:
        raise ConfigurationError("This call needs a running job. In tests, enqueue one and call drain().")
    return job_run


def patched(name: str) -> bool:
    """Return whether the job should run the new branch of a code change.

    The result is false if an earlier run got past this point. Starting a later step counts if that step has an undo or
    read its idempotency key, and can count if it is async and its run was cut off. The result is true otherwise, and
    outside a job. It is recorded once per job, or once per call of the enclosing step.
    """
    check_step_name(name)
    job_run = current_job_run.get()
    return job_run is None or job_run.calls.patched(name)


async def apatched(name: str) -> bool:
    """Async variant of ``patched()``."""
    job_run = current_job_run.get()
    return job_run is None or await job_run.call_durable(lambda: patched(name))


def next_call_was(step_or_job: Callable[..., Any] | str, /) -> bool:
    """Return whether an earlier run's next call at this point was this step or job.

    Use it to repair a change that was deployed without ``patched()``. It records nothing, and needs no ``await`` in
    async code. The result is false for a job that has not got this far, and outside a job.

    The next call is a ``@step`` call, a child job or an enqueue of the calling function or task. Waits, sleeps and
    ``ctx.step()`` calls are passed over, and arguments are not compared. A call without a result counts if it
    raised an exception, was rolled back, has an undo or read its idempotency key.

    Args:
        step_or_job: A ``@step`` function, a ``@job`` function, or the name of a step, such as ``"approval"``.

    Raises:
        ConfigurationError: The argument is none of these, or the caller is in a plain thread or in an event loop that
            the job has started.
    """
    name = step_or_job if isinstance(step_or_job, str) else getattr(step_or_job, _STEP_NAME, None)
    kinds: tuple[str, ...] = ()
    if isinstance(step_or_job, Spawnable):
        name, kinds = None, (step_or_job.definition.kind, *step_or_job.definition.aliases)
    elif not isinstance(name, str):
        raise ConfigurationError(
            f"next_call_was() needs a @step function, a @job function or a step's name, got {step_or_job!r:.60}."
        )
    job_run = current_job_run.get() or join_submitter()
    return job_run is not None and running.was_next(job_run, step=name, kinds=kinds)
