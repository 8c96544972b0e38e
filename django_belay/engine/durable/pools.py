"""Attribute the calls in a ``ThreadPoolExecutor`` to the job that submitted them, and a thread to the job that started it.

Threads do not inherit context variables, so ``submit()`` and ``start()`` are wrapped. The job's own variables are not passed on.
The same wrappers pass on its django-tenants schema, and close a thread's connections when it ends.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import Context, ContextVar
from functools import cache, partial, wraps
from threading import Lock, Thread
from time import monotonic
from types import MethodType
from typing import Any

from asgiref.sync import SyncToAsync

from django_belay._compat import cpython
from django_belay._compat.thread_pools import bind_pool_calls, is_pool_thread
from django_belay.engine.caller.current import (
    PoolTask,
    current_job_run,
    find_caller,
    join_submitter,
    pool_task,
)
from django_belay.engine.caller.sequences import (
    CallSequence,
    Handling,
    current_sequence,
    get_caller,
    list_handling,
    this_thread,
)
from django_belay.engine.caller.threads import Starter, Threads, find_starter, starters
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.interrupts import call_for_handler, is_handling_interrupt
from django_belay.engine.durable.tasks import find_sequence
from django_belay.engine.hooks import Hooks
from django_belay.engine.run import Run, active_run, current_run
from django_belay.engine.telemetry import call_hook
from django_belay.exceptions import Interrupt
from django_belay.records.step_history import join_path

_lock = Lock()
_hooks = Hooks()


def track_pools(hooks: Hooks) -> None:
    """Wrap ``ThreadPoolExecutor.submit()`` and the creation and start of a ``Thread``, unless that has been done."""
    global _hooks
    _hooks = hooks
    _patch()
    if hooks.bind_schema:
        bind_pool_calls(hooks.bind_schema)


@cache
def _patch() -> None:
    thread_init, thread_start = Thread.__init__, Thread.start
    executor_submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(executor_submit)
    def submit(self: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        run, task = active_run(), _create_task(function)
        if (run or task) and cpython.runs_in_this_interpreter(self):
            if is_handling_interrupt():
                function = partial(call_for_handler, function)
            function = partial(_call, run, task, _list_handling(), function)
        if _hooks.bind_schema and cpython.runs_in_this_interpreter(self):
            function = _hooks.bind_schema(function)
        future = executor_submit(self, function, *args, **kwargs)
        if task:
            task[0].calls.pool_calls.add(future)
            future.add_done_callback(task[0].calls.pool_calls.discard)
        return future

    @wraps(thread_init)
    def init(self: Thread, *args: Any, **kwargs: Any) -> None:
        thread_init(self, *args, **kwargs)
        if kwargs.get("daemon") is None:
            cpython.mark_daemon_inherited(self)

    @wraps(thread_start)
    def start(self: Thread) -> None:
        # A pool's threads serve whichever job submits a call.
        starter = None if cpython.is_executor_thread(self) else _create_starter(self) or find_starter()
        if starter and self not in starters:
            is_daemon = starter.is_daemon or cpython.is_declared_daemon(self)
            starters[self] = starter._replace(is_daemon=is_daemon)
        if self.ident is None:
            run = self.run
            if _hooks.bind_schema and not (is_pool_thread(self) or cpython.is_declared_daemon(self)):
                run = _hooks.bind_schema(run)  # The others may go on to serve other tenants.
            # It must be a method, because Sentry's wrapper passes the thread to the underlying function.
            vars(self)["run"] = MethodType(partial(_run, run), self)
        thread_start(self)

    cpython.patch_executor_submit(submit)
    cpython.patch_thread(init=init, start=start)


def _run(run: Callable[[], None], thread: Thread) -> None:
    """Run a thread, and close its connections. A job's thread ends without a traceback if the job is stopped."""
    vars(thread).pop("run", None)
    try:
        run()
    except Interrupt:
        if thread not in starters or starters[thread].is_daemon:
            raise
    finally:
        call_hook(_hooks.user_thread_ended)


def joined(job_run: DurableRun) -> DurableRun:
    """Return ``job_run``, after making a pool thread number its own calls. Version 1 of the rules did not."""
    if current_job_run.get() is None and not job_run.root.is_legacy:
        join_submitter()
    return job_run


def _create_starter(thread: Thread) -> Starter | None:
    """Return the caller as the starter of a thread, if it is a running job."""
    caller = find_caller()
    if caller is None or caller[0].has_returned:
        return None
    job_run, outer = caller[0], find_sequence(caller[1])
    is_daemon = cpython.is_declared_daemon(thread)
    with _lock:
        threads = job_run.threads = job_run.threads or Threads(job_run)
    threads.add(outer.parents, is_daemon=is_daemon)
    sequence = CallSequence(
        outer=outer,
        path=outer.path,
        parents=outer.parents,
        step=outer.step,
        is_task=True,
        steps=-1,  # Its calls have position 0, so that they never take the place of one of the starter's steps.
        counts=outer.counts,
        tasks=outer.tasks,
    )
    return Starter(threads, sequence, is_daemon)


def _create_task(function: Any) -> PoolTask | None:
    """Number a call like an asyncio task. It has no header, as earlier releases recorded nothing for it."""
    function = function.func if isinstance(function, partial) else function
    if isinstance(getattr(function, "__self__", None), Context | SyncToAsync):
        return None  # The call brings its own context.
    job_run = current_job_run.get()
    submitter = (job_run, find_sequence(job_run.calls.sequence)) if job_run else pool_task.get()
    if submitter is None:
        return None
    job_run, outer = submitter
    name = f"thread-{getattr(function, '__name__', 'call')}"
    return job_run, CallSequence(
        outer=outer,
        path=join_path(outer.path, f"{name}[{outer.count(name)}]"),
        parents=outer.parents,
        step=outer.step,
        is_task=True,
        submitted_at=monotonic(),
    )


def _list_handling() -> tuple[Handling, ...]:
    caller = find_caller()
    return list_handling(find_sequence(caller[1])) if caller else ()


def _call(
    run: Run | None,
    task: PoolTask | None,
    handling: tuple[Handling, ...],
    function: Any,
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    values: dict[ContextVar[Any], object] = {current_run: run}
    if task:
        task[1].owner = get_caller()
        values |= {pool_task: task, current_job_run: None, current_sequence: None}
    with ExitStack() as stack:
        stack.callback(setattr, this_thread, "handling", this_thread.handling)
        this_thread.handling = handling
        if task:
            stack.callback(setattr, task[1], "has_ended", True)
        for variable, value in values.items():
            stack.callback(variable.reset, variable.set(value))
        return function(*args, **kwargs)
