"""Clean up after a run, so that what it leaves in its thread or process does not affect the next one."""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from weakref import WeakSet

from django_belay._compat.cpython import find_running_loop
from django_belay._compat.event_loop import detach_loop
from django_belay.engine.hooks import Hooks
from django_belay.engine.interruptible import Resource
from django_belay.engine.run import Run, current_run
from django_belay.engine.telemetry import call_hook, job_log_fields, worker_log

_startup_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
_reported_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class SharedResource(Resource):
    """A resource that is reused by later runs."""

    def release(self) -> None:
        """Prepare for the next run, once this one's code and signal receivers have finished. Any thread may call this."""


def release_resources(run: Run, unfinished: Sequence[asyncio.Future[object] | Future[object]] = ()) -> None:
    """Release a run's shared resources, as soon as the tasks and calls that it has left behind are done."""
    for future in unfinished:
        if not future.done():
            future.add_done_callback(lambda _: release_resources(run, unfinished))
            return
    for resource in list(run.resources.values()):
        if isinstance(resource, SharedResource):
            call_hook(resource.release)


def release_thread(hooks: Hooks) -> None:
    """Release the connections of a worker's thread that has run job code, and detach any event loop."""
    if hooks.after_job is None:  # In a test, the thread and its event loop are the caller's.
        return
    call_hook(hooks.after_job)
    if find_running_loop() and detach_left_loop(hooks.loop_resumed):
        call_hook(hooks.after_job)  # Django keeps separate connections for a thread with an event loop.


def detach_left_loop(on_resume: Callable[[], None] = lambda: None) -> bool:
    """Detach an event loop that job code has left running in this thread, and return whether there was one.

    Playwright's synchronous API leaves one until it is stopped, and Django would reject the queries of every later
    job in the thread. Replacing the thread would break a project that keeps a browser for later jobs on purpose.
    """
    loop = find_running_loop()
    if loop is None or loop in _startup_loops:
        return False
    detach_loop(loop, on_resume)
    run = current_run.get()
    if run and loop not in _reported_loops:
        _reported_loops.add(loop)
        worker_log.warning(
            "Job %s (%s) left an event loop running in its thread; detaching it so that other jobs can use the "
            "thread. If the job uses Playwright, start it in a 'with sync_playwright()' block.",
            run.job.id,
            run.job.kind,
            extra=job_log_fields(run.job),
        )
    return True


def note_startup_loop() -> None:
    """Record the event loop that the project started in this thread before its first job, so that it stays attached."""
    loop = find_running_loop()
    if loop is not None:
        _startup_loops.add(loop)
