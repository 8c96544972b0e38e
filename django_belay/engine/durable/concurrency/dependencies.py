"""Find the tasks that may be waiting for something outside their job.

Only code that can reach a future can complete it. If nothing but the job's tasks refers to the future that a task
awaits, that task is waiting for them, whichever library's queue, lock or task group holds the future.

For example, a task that waits for a lock which the job's function has created is blocked, and the job may park. If the
lock is a module's variable, another job may release it, so the task is busy. ``_compat/references.py`` has the proof.
"""

import asyncio
import gc
from collections.abc import Collection
from typing import Any
from weakref import getweakrefcount

from django_belay._compat.event_loop import (
    find_primitive,
    get_awaited,
    is_joining,
    is_waiting_in,
    list_acquired,
    list_frames,
    list_held,
    walk_stack,
)
from django_belay._compat.references import CONTEXT_TYPES, References
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable import tasks
from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.run import Run
from django_belay.engine.services import Services

Task = asyncio.Task[Any]

# The numbers of objects to explore in each round, plus a hundredth for each task. Most proofs need few.
_SIZES = (200, 2_000, 20_000)
_SLEEP = asyncio.tasks.sleep.__code__
_SYNCHRONIZATION_MODULES = (asyncio.locks, asyncio.queues, asyncio.tasks, asyncio.taskgroups)
_OPAQUE = (asyncio.AbstractEventLoop, Run, Services, Steps)
# Other code may hold one of these, but does not use it to complete a future.
_OWNER_TYPES = (BaseException, CallSequence, *CONTEXT_TYPES)


def find_busy(
    calls: Calls,
    candidates: Collection[Task],
    blocked: Collection[Task] = (),
    contexts: Collection[object] = (),
) -> set[Task]:
    """Return the candidates that are not proven to wait for other tasks. ``blocked`` are in durable calls.

    ``contexts`` are copies of the run's context variables, which a pooled connection or a timer may keep.
    """
    own = tasks.find_all(calls.root)
    # Most tasks need no proof: they have work of their own, or only await other tasks of the job.
    busy = {task for task in candidates if continues_alone(task)}
    unknown = {task for task in candidates if task not in busy and not is_joining(get_awaited(task), own)}
    if not unknown:
        return busy
    timeouts = tasks.find_timeouts(calls.root)
    owners = set(map(id, (*own, *timeouts)))

    def is_owner(one: Any) -> bool:
        is_finished_task = issubclass(type(one), asyncio.Task) and one.done()
        return is_finished_task or id(one) in owners or issubclass(type(one), _OWNER_TYPES)

    graph = References([unknown, own, timeouts, [calls], contexts], is_owner, _OPAQUE)
    for size in _SIZES:
        has_more = graph.explore(size + size // 100 * len(own))
        explored = [task for task in own if id(task) in graph.edges]
        coroutines = {id(coroutine) for task in explored for coroutine, _ in walk_stack(task.get_coro())}
        private = graph.find_private(coroutines)
        # A shared lock also leads to a task of the job if that task is inside its "async with" block.
        held = {id(lock) for task in explored for lock in list_acquired(task)}
        # The variables of a thread cannot be counted, so a blocked one holds whatever its task can reach.
        held |= graph.reach(map(id, filter(tasks.is_in_thread, blocked)))
        unknown = {task for task in unknown if id(find_primitive(task)) not in held}
        outside = {task for task in unknown if id(get_awaited(task)) not in private}
        # A weak reference is not counted, but gives access too.
        outside |= {task for task in unknown if getweakrefcount(find_primitive(task))}
        if not outside or not has_more:  # Otherwise a larger search may account for the other references.
            break
    # A wait that a busy task can end, and a blocked one cannot, does not lead to a durable wait.
    fed = graph.reach(map(id, busy | outside)) - graph.reach(map(id, blocked))
    return busy | outside | {task for task in unknown if id(get_awaited(task)) in fed}


def is_working(calls: Calls, task: Task) -> bool:
    """Return whether a task waits for a timer, a thread or the network, as opposed to a task of any job."""
    if continues_alone(task) or not is_waiting_in(task, *_SYNCHRONIZATION_MODULES):
        return bool(find_busy(calls, [task]))
    # A stream may wait for its socket through an event.
    callers = [coroutine for coroutine, _ in walk_stack(task.get_coro())][-2:-1]
    return any(
        list_held(one, asyncio.BaseTransport) for caller in callers for one in gc.get_referents(caller)
    )


def continues_alone(task: Task) -> bool:
    """Return whether a task is about to run, is sleeping or has called a thread."""
    future = get_awaited(task)
    if future is None or future.done():
        return True
    is_sleeping = _SLEEP in (frame.f_code for frame in list_frames(task.get_coro()))
    return is_sleeping or tasks.is_in_thread(task)
