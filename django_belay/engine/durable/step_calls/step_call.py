"""Run or replay one call of a ``@step`` function.

A call is named after its function and its position. If a job calls ``reserve(order)`` and then ``charge(order)``, the
second call is ``charge#2``. ``identify()`` names it, and checks that any earlier run made the same call there, with the
same arguments. What ``run()`` does next depends on the records in the step history:

- ``charge#2`` has the result, which ``RecordedCall`` returns without calling the function.
- ``$failed:charge#2`` has an exception that the job handled and moved past, which ``RecordedCall`` raises again.
- Otherwise ``LiveCall`` runs the function.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any
from weakref import ref

from django_belay.contract.encryption import keyed_digest
from django_belay.engine.caller.sequences import CallSequence, current_sequence, get_caller
from django_belay.engine.caller.step_definition import StepDefinition
from django_belay.engine.durable.arguments.argument_changes import Argument
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.calls import forced, legacy
from django_belay.engine.durable.compensations import undo
from django_belay.engine.durable.concurrency.activity import TASK_DELAY_S
from django_belay.engine.durable.concurrency.coordinator import TICK_S
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.index import History
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.limits.throttling import Throttle
from django_belay.engine.durable.limits.units import Demand
from django_belay.engine.durable.step_calls.argument_watch import watch_arguments
from django_belay.engine.durable.step_calls.call_key import CallKey
from django_belay.engine.durable.step_calls.identified_call import IdentifiedCall
from django_belay.engine.durable.step_calls.live_call import LiveCall
from django_belay.engine.durable.step_calls.recorded_call import RecordedCall, is_recorded
from django_belay.engine.durable.tasks import find_sequence, is_caller
from django_belay.engine.logs.failed_arguments import Invocation
from django_belay.records.reserved import RETRY, STARTED
from django_belay.records.step_history import Header, join_path


def identify(
    job_run: DurableRun,
    definition: StepDefinition,
    invocation: Invocation,
    arguments: dict[str, str],
    objects: dict[str, Argument],
    values: dict[str, Any],
    demand: Demand | None,
) -> IdentifiedCall:
    """Name a call, and check it against the step history. For an async function, this is before it is awaited.

    Args:
        arguments: The fingerprint of each argument, by parameter.
        objects: The arguments that a fingerprint does not describe fully. ``IdentifiedCall`` describes the others.
    """
    calls = job_run.calls
    _ = definition.codec  # This rejects an invalid annotation before any work is done.
    inherited = calls.begin_call(skip=3)  # This function, call_step() and the step's wrapper.
    job_run.run.check_engine_call()
    if not calls.steps.has_history:
        with job_run.run.engine():
            _ = calls.steps.history
    history = calls.steps.history
    with calls.numbering.lock:
        outer = _find_outer(calls.steps, inherited, definition.name, arguments)
        handlers = calls.handlers.find(outer)
        if history.loaded and not handlers and calls.handlers.ahead:
            expected = join_path(outer.path, f"{definition.name}#{outer.steps + 1}")
            calls.check_handler(calls.handlers.find_missed(outer, expected))
        number = forced.number_step(history, outer, definition.name, arguments)
        batch, outer.batch = outer.batch, outer.batch or number
        occurrence = outer.count((definition.name, frozenset(arguments.items())))
    name = join_path(outer.path, f"{definition.name}#{number}")
    if handlers:
        calls.handlers.note_call(name, outer, handlers)
    watch = None
    has_own_variables = not definition.is_defined_at_startup  # Otherwise they serve the whole process.
    if objects or definition.ignored or has_own_variables:
        ignored = map(values.get, sorted(definition.ignored))
        watch = watch_arguments(
            job_run, name, definition.function, objects, ignored, has_own_variables=has_own_variables
        )
    hashes = watch.hashes if watch else None
    header = Header((*outer.parents, name), name, f"{outer.path}#{number}", batch, arguments, hashes)
    header.schema = job_run.services.hooks.get_schema()
    key = CallKey(job_run, calls, definition, outer, header, occurrence)
    call = IdentifiedCall(job_run, calls, definition, name, outer, header, key, invocation, values, watch)
    _announce(call, history, demand)
    if history.has_positions:
        RecordedCall(call).reach()
    calls.note_reached(name)
    return call


def _find_outer(steps: Steps, inherited: CallSequence, step: str, arguments: dict[str, str]) -> CallSequence:
    sequence = find_sequence(inherited)
    if not is_caller(sequence):
        # A pool thread, or a task in a loop that the job started, is identified by its first call.
        digest = fingerprint([step, arguments])[:12]
        # A name isn't encrypted, so it must not confirm a guess. Releases up to 2.0 didn't key it.
        if steps.is_secret and digest not in steps.history.task_digests:
            digest = keyed_digest(digest.encode(), [steps.input_key])[:12]
        sequence = sequence.add_task(f"task-{digest}")
        sequence.owner = get_caller()
    if sequence.is_task and isinstance(get_caller(), asyncio.Task):
        current_sequence.set(sequence)
    return sequence


def _announce(call: IdentifiedCall, history: History, demand: Demand | None) -> None:
    """Tell the parts of the run that follow every call, whether it is going to run or to be replayed."""
    job_run, calls, name, outer = call.job_run, call.calls, call.name, call.outer
    if history.loaded:
        if calls.keys.has_unfinished:
            calls.keys.note_call(name, outer, call.key.digest)
        legacy.warn_if_skipped(history, calls.cleanup.job, name)
    if call.definition.undo:
        undo.note_call(job_run, call.definition, call.derive_outer_header(), call.values)
    while calls.steps.find(f"{RETRY}{name}:{call.next_attempt}"):
        call.next_attempt += 1
    if demand:
        call.throttle = Throttle(
            job_run, demand, name, outer.parents, call.create_policy().options.wait_in_place
        )


def run(call: IdentifiedCall, function: Callable[[], Any]) -> Any:
    """Return or raise the outcome of a synchronous step."""
    calls, has_earlier_runs = call.calls, _start(call)
    # Naming the call may have ended a replay, during which no markers are written, so begin it again.
    with calls.durable(has_begun=not has_earlier_runs):
        if is_recorded(call):
            return RecordedCall(call).run()
        for delay_s in _delays_for_tasks(call) if has_earlier_runs else ():
            time.sleep(delay_s)
        return LiveCall(call).run(function)


def create_coroutine(
    call: IdentifiedCall, function: Callable[[], Awaitable[Any]]
) -> Coroutine[Any, Any, Any]:
    """Return the coroutine of an async step, which must be awaited unless an earlier run has done so."""
    coroutine = run_async(call, function, call.values)
    history = call.calls.steps.history
    if call.throttle and history.is_older_than(3):
        legacy.keep_task_name(coroutine, call.calls.steps.earlier_calls.working_paths)
    if call.header.position not in history.calls:
        call.outer.unawaited[coroutine] = f"Step {call.name!r}", get_caller()
    return coroutine


async def run_async(
    call: IdentifiedCall, function: Callable[[], Awaitable[Any]], _values: dict[str, Any]
) -> Any:
    """Return or raise the outcome of an async step.

    Its task is counted under this function's name, or under that of a coroutine among the ``_values``. Changing
    either would renumber the job's other tasks with that name.
    """
    calls, has_earlier_runs, coordinator = call.calls, _start(call), call.job_run.coordinator
    if calls.deferred.caught:
        async with coordinator.in_order():
            await coordinator.call(calls.deferred.record_caught)
    if is_recorded(call):
        return await RecordedCall(call).run_async(TASK_DELAY_S)
    for delay_s in _delays_for_tasks(call) if has_earlier_runs else ():
        await asyncio.sleep(delay_s)
    return await LiveCall(call).run_async(function)


def _start(call: IdentifiedCall) -> bool:
    """Note that the caller runs the call. Return whether earlier runs have made records."""
    call.outer.batch = 0
    if not call.calls.steps.history.loaded:
        return False
    # A task keeps its exception, and so the frames that hold this call. A strong reference would be a cycle.
    if (runner := get_caller()) is not None:
        call.key.runner = ref(runner)
    return True


def _delays_for_tasks(call: IdentifiedCall) -> Iterator[float]:
    """Yield delays until everything recorded at the position of this call, or its new task, has started."""
    calls = call.calls
    if not calls.cleanup.is_requested:
        yield from _delays_for_gap(call)
    position = call.header.position
    sequence = call.outer
    # If the calling task has no record either, it is the task that may have taken another's place.
    while sequence.is_task and sequence.outer and sequence.header:
        if calls.steps.find(STARTED + sequence.path):
            break
        position = sequence.header.position
        sequence = sequence.outer
    deadline = time.monotonic() + TASK_DELAY_S
    while True:
        unreached = calls.steps.earlier_calls.list_unstarted(position) - sequence.tasks
        if not unreached:
            return
        if time.monotonic() > deadline:
            call.raise_mismatch(
                f"an earlier run started {min(unreached)!r} at this point",
                "The job must create the same tasks in every run. ",
            )
        yield TICK_S


def _delays_for_gap(call: IdentifiedCall) -> Iterator[float]:
    """Keep changed code from running a step in a gap of the history, which a rollback could not repair.

    A *gap* is a position that has no record to compare a call with, although a later one has. Suppose that a worker is
    killed in ``gather(check_fraud(order), charge(order))``, after ``charge#2`` has finished. Without the check,
    ``charge#1`` would charge the order again. A step added before that line would be recorded as call 1, and then
    neither the old nor the new code would match. A transaction that rolls back only the first record leaves a gap too.
    """
    index, position = call.calls.steps.earlier_calls, call.header.position
    earlier = index.find_rolled_back(call.name, position)
    if earlier and earlier != call.name:
        call.raise_mismatch(f"an earlier run called {earlier!r} at this point")
    later = index.find_later_call(position)
    deadline = time.monotonic() + TASK_DELAY_S
    while later and later.call in index.list_unstarted(later.position):
        # Code that is waiting for this step cannot make the later call.
        if call.outer.owner is get_caller() or time.monotonic() > deadline:
            call.raise_mismatch(f"an earlier run called {later.call!r} before it started a step here")
        yield TICK_S
