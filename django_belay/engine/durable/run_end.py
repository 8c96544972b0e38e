"""Check the path of a run whose function has ended, and write its remaining records."""

from collections.abc import Sequence
from functools import partial

from django_belay.engine import deadlines
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.calls.matching import Calls, SimulatedCrash
from django_belay.engine.durable.calls.snoozes import record_snooze
from django_belay.engine.durable.failures import Failure
from django_belay.engine.durable.history.missed_undos import note_child_work
from django_belay.engine.durable.suspension import Wait
from django_belay.engine.endings.decision import Ending
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import Fail, Park, Snooze
from django_belay.records.compensations import DECLARED, has_work_to_undo
from django_belay.records.deadlines import is_overdue
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import SPAWN


def is_needed(calls: Calls, run: Run) -> bool:
    """Return whether ``record()`` has anything to do for a job that has returned."""
    divergences = calls.steps.divergences
    return (
        bool(calls.deferred.caught or calls.effects or divergences.found or divergences.has_unsaved)
        or not run.is_first
        or _has_child_work(calls, run)
        or _is_parent_with_deadline(calls, run)
    )


def check_handlers(calls: Calls, error: BaseException | None) -> BaseException | None:
    """Return the error that ends a run which returns or waits, and has missed a handler. This does not block."""
    is_waiting = isinstance(error, Park | Snooze) and not isinstance(
        error, SimulatedCrash | path_checks.RetryInNewRun
    )
    is_waiting = is_waiting and not _is_own_snooze(calls, error)
    if not (error is None or is_waiting) or not (calls.steps.has_history and calls.history.loaded):
        return None
    for entrance in list(calls.handlers.ahead.values()):
        if error is None:
            is_missed = not f"{entrance.path}/".startswith(calls.background)
        else:  # A task, or the next attempt of a step, may still get to its handler.
            is_outermost = not (entrance.path or entrance.running) and calls.root.steps >= entrance.steps
            is_missed = is_outermost or calls.handlers.has_left(entrance)
        if is_missed:
            return calls.miss_handler(entrance)
    return None


def record(
    ending: Ending,
    calls: Calls,
    run: Run,
    services: Services,
    parked_on: Sequence[Wait[object]] = (),
    has_stopped_threads: bool = False,
) -> Ending:
    """Record the end of a job that has raised ``ending.error`` or returned, and complete its ending. This blocks."""
    error = ending.error
    failure = Failure(error, calls, run) if isinstance(error, Exception | Fail) else None
    try:
        calls.steps.blocks.record_ended(calls.steps, all_threads=True)
        if error is None or isinstance(error, SimulatedCrash):
            calls.deferred.record_caught()
        if calls.shared.pending and not run.is_interrupted:
            calls.shared.end(calls, error)
        if not (run.is_interrupted or isinstance(error, SimulatedCrash)):
            if calls.repeats:
                calls.repeats.check(calls)
            if calls.effects:
                calls.effects.settle()
                calls.effects.save_enqueued(services)
            is_stopped = failure and failure.record()
            if error is None:
                _record_return(calls, run, services)
            elif isinstance(error, Park | Snooze):
                _record_suspension(calls, run, error, bool(parked_on) and not has_stopped_threads)
                if run.deadline and isinstance(error, Park) and not calls.steps.is_read_only:
                    _record_events(calls, run, services, parked_on)
            elif isinstance(error, Exception) and not (is_stopped or run.definition.extension):
                path_checks.check_error(calls, error, run.definition.options.give_up_on)
            ending = calls.backoffs.add_progress(ending)
            calls.backoffs.end(ending, parked_on)
        if calls.arguments.given:
            calls.arguments.given.end(error)
        calls.deferred.save_divergences()
    except Exception as engine_error:
        run.note_engine_error(engine_error)
        raise
    return ending


def _record_return(calls: Calls, run: Run, services: Services) -> None:
    if _is_parent_with_deadline(calls, run) and is_overdue(run.job.meta, services.clock.now()):
        # It has returned before the interrupt arrived, but its children may have been cancelled already.
        run.is_spared |= calls.steps.retry(partial(run.is_cancelled_automatically, services.storage))
    if calls.cleanup.is_cleanup_job:
        calls.cleanup.check_complete()
    else:
        path_checks.check_return(calls, run.job)
        path_checks.check_abandoned(calls)
    calls.cleanup.wake_forks()
    calls.cleanup.end_missed_undos()
    if _has_child_work(calls, run):
        with run.uninterrupted():
            calls.steps.retry(lambda: note_child_work(services.storage, run.job, services.clock.now()))


def _is_parent_with_deadline(calls: Calls, run: Run) -> bool:
    """Return whether a job has a deadline, and it or one of its earlier links may have spawned children."""
    steps = calls.steps
    if run.deadline is None or steps.is_read_only:
        return False
    has_spawned = steps.has_history and any(name.startswith(SPAWN) for name in list(steps.history.steps))
    return has_spawned or get_first_id(run.job) != run.job.id


def _has_child_work(calls: Calls, run: Run) -> bool:
    """Return whether a child job leaves work to undo, which an ancestor must report if it is aborted."""
    steps = calls.steps
    if run.job.parent_id is None or steps.is_read_only or not steps.has_history:
        return False
    return DECLARED in steps.history.steps and has_work_to_undo(list(steps.history.steps.values()))


def _record_suspension(calls: Calls, run: Run, error: Park | Snooze, is_at_wait: bool) -> None:
    path_checks.check_transaction(calls)  # That of a middleware is still open.
    if is_at_wait and not calls.cleanup.is_requested:
        path_checks.check_park(calls)
    if _is_own_snooze(calls, error):
        record_snooze(calls, run)
    calls.cleanup.mark_suspension()


def _is_own_snooze(calls: Calls, error: BaseException | None) -> bool:
    """Return whether the job's code has asked to start again, which it can do at another place in each run."""
    return isinstance(error, Snooze) and (calls.is_polling or error is not calls.stop)


def _record_events(calls: Calls, run: Run, services: Services, waits: Sequence[Wait[object]]) -> None:
    """Store the events that give the job one more run after its deadline, if they come before it."""
    signals = [wait.signal for wait in waits if wait.signal and not wait.spawns]
    spawns = [wait.spawns for wait in waits if wait.spawns]

    def write() -> None:
        with services.gate:
            deadlines.note_wait(services.storage, run.job, signals, spawns, services.clock.now())

    calls.steps.retry(write)
