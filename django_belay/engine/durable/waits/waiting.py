"""Take a wait from its creation to its result, or suspend the job."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from django_belay.engine.caller.sequences import get_caller
from django_belay.engine.durable.cleanup.cancellation import CancelWait, TaskCancel
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.suspension import Wait, in_branch, leave_branch, prepare_to_park
from django_belay.engine.durable.tasks import find_sequence, is_caller
from django_belay.exceptions import Park, Snooze


def wait_for[T](job_run: DurableRun, create: Callable[[], Wait[T]]) -> T:
    """Return the result of a wait in synchronous code, or suspend the job."""
    with job_run.calls.durable():
        coordinator = job_run.find_thread_coordinator()
        if coordinator is None or in_branch.get():
            return _finish_wait(job_run, create).result()
        return coordinator.wait_in_thread(lambda: [_create_wait(job_run, create)]).result()  # type: ignore[return-value]


async def wait_for_async[T](job_run: DurableRun, create: Callable[[], Wait[T]]) -> T:
    """Return the result of a wait in async code. The job is suspended once no other task can continue."""
    coordinator = job_run.coordinator
    try:
        if coordinator.is_alone():
            return (await _finish_wait_async(job_run, create)).result()
        wait = await job_run.call_in_order(partial(_create_wait, job_run, create))
        await coordinator.add_wait(wait)
        return wait.result()
    except (Park, Snooze) as request:
        await coordinator.suspend(request)
    except asyncio.CancelledError:
        cleanup = job_run.calls.cleanup
        is_running = job_run.calls.stop is None and not (job_run.run.is_interrupted or job_run.has_returned)
        if is_running and cleanup.is_delivered and not cleanup.is_caller(job_run.calls.sequence):
            raise TaskCancel(cleanup.reason) from None
        raise


def _create_wait[T](job_run: DurableRun, create: Callable[[], Wait[T]]) -> Wait[T]:
    job_run.calls.deferred.record_caught()
    cleanup = job_run.calls.cleanup
    is_requested = cleanup.is_requested  # If create() finds the request, the job parks and is cancelled.
    with job_run.run.engine():
        wait = create()
        if wait.name:
            job_run.calls.note_reached(wait.name)
        wait.is_recorded = wait.has_ended()
        if wait.is_recorded or wait.is_cancelled:
            return wait
        if is_requested and not (cleanup.is_past(wait, job_run.calls.sequence) and wait.poll()):
            if not cleanup.is_caller(job_run.calls.sequence):
                return create_cancel_wait(job_run)
            cleanup.start()
        # A cleanup job must be able to tell whether the job got past this wait.
        if wait.is_implied and job_run.steps.defers_cancel and not job_run.steps.history.is_replaying():
            wait.is_contested = True
        return wait


def _finish_wait[T](job_run: DurableRun, create: Callable[[], Wait[T]]) -> Wait[T]:
    wait = _create_wait(job_run, create)
    if not wait.is_recorded:
        end_first(job_run, [wait])
    return wait


async def _finish_wait_async[T](job_run: DurableRun, create: Callable[[], Wait[T]]) -> Wait[T]:
    """Like ``_finish_wait()``, but do not occupy a thread while waiting in place."""

    def start() -> tuple[Wait[T], object]:
        wait = _create_wait(job_run, create)
        return wait, wait.is_recorded or _try_to_end(job_run, [wait])

    wait, has_ended = await job_run.call_in_order(start)
    while not has_ended:
        job_run.coordinator.refuse_timeouts([wait])
        if not await job_run.in_place.wait_async([wait], asyncio.Event()):
            raise job_run.park_on([wait])
        has_ended = await job_run.coordinator.call(partial(_try_to_end, job_run, [wait]))
    return wait


def end_first(job_run: DurableRun, waits: Sequence[Wait[object]]) -> Wait[object]:
    """Record and return the first of several waits to end, or suspend the job."""
    coordinator = None if in_branch.get() else job_run.find_thread_coordinator()
    if coordinator:
        return coordinator.wait_in_thread(lambda: waits)
    while True:
        first = _try_to_end(job_run, waits)
        if first is not None:
            return first
        with job_run.run.engine():
            sequence = find_sequence(job_run.calls.sequence)
            if sequence.is_task or not is_caller(sequence) or not job_run.in_place.wait(waits):
                if get_caller() is not job_run.root.owner:
                    job_run.has_stopped_threads = True
                raise job_run.park_on(waits)


def _try_to_end(job_run: DurableRun, waits: Sequence[Wait[object]]) -> Wait[object] | None:
    """Record and return the first wait to end, or return ``None`` once the job is ready to park."""
    if in_branch.get():
        raise leave_branch(waits)
    with job_run.run.engine():
        while True:
            ready = [wait for wait in waits if wait.poll()]
            if ready:
                break
            if prepare_to_park(waits):
                job_run.calls.simulate_crash()
                return None
        # The event that happened first wins, however late the job resumes.
        first = ready[0] if len(ready) == 1 else min(ready, key=lambda wait: wait.get_end_time())
        first.record()
        job_run.calls.simulate_crash()
        return first


def create_cancel_wait(job_run: DurableRun) -> CancelWait:
    return CancelWait(job_run.calls.cleanup, job_run.calls.sequence)
