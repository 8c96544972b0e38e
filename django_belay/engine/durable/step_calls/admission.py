"""Decide whether the function of a ``@step`` or ``ctx.step()`` call may run in a job that has been cancelled."""

from collections.abc import Callable
from functools import partial
from typing import Any

from django_belay.engine import deadlines
from django_belay.engine.caller.step_definition import CostOption
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.waits.waiting import create_cancel_wait, wait_for, wait_for_async
from django_belay.storage.base.job_transaction import find_job_transaction


def admit(job_run: DurableRun, function: Callable[..., Any], cost: CostOption) -> None:
    """Raise ``Cancel`` in a step that has just been entered, unless its function may run."""
    calls = job_run.calls
    if job_run.run.deadline and _is_late(job_run):
        _cancel_late_job(job_run)
    if calls.cleanup.marks_progress:
        calls.cleanup.mark_step(calls.sequence)
    if calls.cleanup.is_requested:
        if _is_cancelled(job_run, function):
            wait_for(job_run, partial(create_cancel_wait, job_run))
        calls.cleanup.start()
    if cost is not None:
        job_run.steps.check_cost(cost)
    if calls.effects and _must_settle(job_run):
        job_run.effects.settle()
    calls.simulate_crash(is_before_step=True)


async def admit_async(job_run: DurableRun, function: Callable[..., Any], cost: CostOption) -> None:
    calls = job_run.calls
    if job_run.run.deadline and _is_late(job_run):
        await job_run.coordinator.call(partial(_cancel_late_job, job_run))
    if calls.cleanup.marks_progress:
        await job_run.coordinator.call(partial(calls.cleanup.mark_step, calls.sequence))
    if calls.cleanup.is_requested:
        if _is_cancelled(job_run, function):
            await wait_for_async(job_run, partial(create_cancel_wait, job_run))
        await job_run.coordinator.call(calls.cleanup.start)
    if cost is not None:
        job_run.steps.check_cost(cost)
    if _must_settle(job_run):
        async with job_run.coordinator.in_order():
            await job_run.coordinator.call(job_run.effects.settle)
    calls.simulate_crash(is_before_step=True)


def _is_late(job_run: DurableRun) -> bool:
    """Return whether the job's deadline has passed, although no sweep has cancelled it yet."""
    deadline, services = job_run.run.deadline, job_run.services
    if deadline is None or deadline > services.clock.now():
        return False
    # A write could wait for the job's own transaction, or be rolled back with it.
    is_in_transaction = services.hooks.find_block() is not None or find_job_transaction() is not None
    return not (is_in_transaction or job_run.steps.is_read_only or job_run.calls.cleanup.is_requested)


def _cancel_late_job(job_run: DurableRun) -> None:
    with job_run.run.engine():
        job_run.write(deadlines.request_cancel, job_run.services.storage, job_run.run.job)
        job_run.steps.check_status()


def _must_settle(job_run: DurableRun) -> bool:
    """Return whether a side effect is unsettled, and the step that has just been entered has nothing to replay."""
    calls = job_run.calls
    if not (calls.effects and calls.effects.is_unsettled):
        return False
    return not calls.history.nested_in(calls.sequence.path)


def _is_cancelled(job_run: DurableRun, function: Callable[..., Any]) -> bool:
    cleanup, sequence = job_run.calls.cleanup, job_run.calls.sequence
    cleanup.begin_call()  # The step's own status check may have found the request.
    cleanup.replay_error(sequence.path)
    if cleanup.is_caller(sequence) or cleanup.holds_cleanup(sequence.path, function):
        return False
    run = job_run.run
    is_in_undoable = any(step in run.undoable_steps for step in sequence.parents)
    if run.is_spared and is_in_undoable and not cleanup.is_delivered:
        return False  # The step around this one has an undo, and must finish first.
    job_run.steps.skip(sequence.path)
    return True
