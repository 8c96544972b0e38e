"""Track the asyncio tasks of a job. Each gets a sequence when it is created, which names its calls."""

import asyncio
import gc
from collections.abc import Callable, Container, Iterable
from contextvars import Context, ContextVar
from types import BuiltinMethodType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import asgiref.sync

from django_belay._compat import event_loop
from django_belay.engine.caller.current import find_caller
from django_belay.engine.caller.sequences import CallSequence, current_sequence, get_caller, get_sequence
from django_belay.engine.durable.interrupts import is_handling_interrupt, started_by_handler

# This becomes the current sequence at the task's first @step call. Until then, ctx calls ignore it.
_task_sequence: ContextVar[CallSequence | None] = ContextVar("belay_task_sequence", default=None)
_tracked_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
#: The paths that the task of a coroutine may not take. It is then named after the coroutine, not the one that it holds.
reserved_paths: WeakKeyDictionary[Any, Container[str]] = WeakKeyDictionary()
# The most event loop iterations to allow for a job's reaction.
_MAX_ITERATIONS = 100


class TimedTask(NamedTuple):
    """The task that a timer interrupts, and the sequence that set the timer."""

    task: asyncio.Task[Any]
    sequence: CallSequence


def track_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the loop's task factory, unless that has been done."""
    if loop in _tracked_loops:
        return
    original: Any = loop.get_task_factory() or _create_task
    # An eager task would run before it owns its sequence, and libraries cannot see that a wrapped factory is eager.
    lazy: Any = _create_task if event_loop.is_eager(original) else original

    def factory(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        inherited = current_sequence.get()
        if inherited is None or not inherited.numbers_tasks:
            return lazy(loop, coroutine, **options)
        create, named = (original, coroutine) if inherited.is_legacy else (lazy, event_loop.unwrap(coroutine))
        outer = find_sequence(inherited)
        if named is not coroutine and outer.name_task(_get_name(named)) in reserved_paths.get(coroutine, ()):
            sequence = outer.add_task(_get_name(coroutine))
        else:
            sequence = outer.add_task(_get_name(named))
        sequence.unawaited.hand_over(coroutine)
        sequence.unawaited.hand_over(named)
        with _task_sequence.set(sequence), started_by_handler.set(is_handling_interrupt()):
            task = sequence.owner = create(loop, coroutine, **options)
        watch(sequence, task)
        return task

    _tracked_loops.add(loop)
    loop.set_task_factory(factory)


def _get_name(coroutine: object) -> str:
    return getattr(coroutine, "__name__", "task").strip("_")


def _is_tracked(sequence: CallSequence, loop: asyncio.AbstractEventLoop) -> bool:
    return sequence.numbers_tasks and loop in _tracked_loops


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    return asyncio.Task(coroutine, loop=loop, **options)


def find_sequence(inherited: CallSequence) -> CallSequence:
    """Return the sequence of the calling task if it was created under ``inherited``, or else that sequence."""
    sequence = _task_sequence.get()
    if sequence is None or inherited.owner is get_caller() or sequence.base is not inherited.base:
        return inherited
    return sequence


def find_pool_call(root: CallSequence) -> CallSequence | None:
    """Return the sequence of the caller's call in a thread pool, if its ``ctx`` calls are numbered by the job's."""
    caller = find_caller()
    return caller[1] if caller and caller[1].submitted_at and get_sequence(root) is root else None


def is_caller(sequence: CallSequence) -> bool:
    """Return whether the caller runs the sequence, or is a thread that the sequence's task has called."""
    caller, owner = get_caller(), sequence.owner
    if isinstance(owner, asyncio.Task) and not isinstance(caller, asyncio.Task):
        return _is_tracked(sequence, owner.get_loop())
    return owner is caller


def watch(sequence: CallSequence, task: asyncio.Task[Any]) -> None:
    """Count a task among those of the sequence's run."""
    if task not in sequence.live_tasks and (sequence.outer or task is not sequence.owner):
        sequence.live_tasks.add(task)
        task.add_done_callback(sequence.live_tasks.discard)


def list_tasks(root: CallSequence, loop: asyncio.AbstractEventLoop) -> list[asyncio.Task[Any]]:
    """Return the unfinished tasks of a run in one event loop."""
    tasks = (root.owner, *root.live_tasks)
    return [
        task
        for task in tasks
        if isinstance(task, asyncio.Task) and task.get_loop() is loop and not task.done()
    ]


def find_all(root: CallSequence) -> set[asyncio.Task[Any]]:
    """Like ``list_tasks()``, but also search a loop that the job has started, which has no task factory."""
    loop = asyncio.get_running_loop()
    others = set() if _is_tracked(root, loop) else asyncio.all_tasks() - {asyncio.current_task()}
    return {*list_tasks(root, loop), *(task for task in others if _is_in(root, task.get_context()))}


def find_contexts(root: CallSequence) -> list[Context]:
    """Return every copy of a run's context variables, wherever it is kept. This scans the whole heap."""
    return [one for one in gc.get_objects() if type(one) is Context and _is_in(root, one)]


def is_needed(root: CallSequence, task: asyncio.Task[Any]) -> bool:
    """Return whether a task is awaited or is queued for a lock, unlike a heartbeat."""
    return (
        task is root.owner
        or isinstance(event_loop.find_primitive(task), asyncio.Lock | asyncio.Semaphore)
        # A callback such as set.discard() only keeps track of the task.
        or any(
            not isinstance(callback, BuiltinMethodType) or isinstance(callback.__self__, asyncio.Future)
            for callback in event_loop.list_callbacks(task)
        )
    )


def get_path(task: asyncio.Task[Any]) -> str:
    """Return a task's name in the step history, or an empty string if it got none when it was created."""
    sequence = task.get_context().get(_task_sequence)
    return sequence.path if sequence else ""


def is_in_thread(task: asyncio.Task[Any]) -> bool:
    return event_loop.is_waiting_in(task, asgiref.sync, asyncio.threads)


def is_in_job_thread(task: asyncio.Task[Any]) -> bool:
    return event_loop.is_waiting_in(task, asgiref.sync)


def find_owners(sequence: CallSequence) -> list[asyncio.Task[Any]]:
    """Return the calling task, or the task that called this thread, followed by the tasks around it."""
    caller = get_caller()
    owners = [caller] if isinstance(caller, asyncio.Task) else []
    for outer in (_task_sequence.get(), sequence):
        while outer is not None:
            if (
                outer.owner is not caller
                and isinstance(outer.owner, asyncio.Task)
                and outer.owner not in owners
            ):
                owners.append(outer.owner)
            outer = outer.outer
    return owners


async def let_run(root: CallSequence, before_yield: Callable[[], None]) -> None:
    """Yield to the event loop until the code of a run has nothing more to do at once.

    ``before_yield`` is called once in each of those iterations.
    """
    loop = asyncio.get_running_loop()
    for _ in range(_MAX_ITERATIONS):
        contexts = event_loop.list_ready_contexts(loop)
        if contexts is not None and not any(_is_in(root, context) for context in contexts):
            return
        before_yield()
        await asyncio.sleep(0)


def find_timeouts(
    root: CallSequence, among: Iterable[asyncio.TimerHandle] | None = None
) -> dict[asyncio.TimerHandle, TimedTask]:
    """Return the pending timeouts of a run. Version 1 of the rules only knows those of asyncio."""
    found = {}
    for timer in event_loop.index_timers(asyncio.get_running_loop()).values() if among is None else among:
        if timer.cancelled():
            continue
        context = timer.get_context()
        if _is_in(root, context) and (not root.is_legacy or event_loop.is_asyncio_timeout(timer)):
            sequence, inner = context[current_sequence] or root, context.get(_task_sequence) or root
            task = event_loop.find_timed_task(timer, inner.owner)
            if isinstance(task, asyncio.Task):
                found[timer] = TimedTask(task, inner if inner.base is sequence.base else sequence)
    return found


def find_timed(root: CallSequence) -> set[asyncio.Task[Any]]:
    """Return the tasks of a run that are inside a timeout."""
    return {timeout.task for timeout in find_timeouts(root).values()}


def _is_in(root: CallSequence, context: Context) -> bool:
    sequence = context.get(current_sequence)
    return sequence is not None and sequence.live_tasks is root.live_tasks
