"""Keep Celery from reporting a task as finished when a mismatch is about to freeze its job."""

from functools import wraps
from typing import Any

from celery import Task

from django_belay.contrib.celery.current import current_task_run
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.endings.mismatches import find_difference
from django_belay.engine.endings.outcomes import set_retry_time
from django_belay.exceptions import Fail


def hide_mismatches(task: Task) -> None:
    """Wrap a task's code, so that a mismatch passes Celery's tracer as an interrupt.

    The tracer would store an exception as the result, and call ``on_failure()`` and the errbacks. It would
    also report the success of a task that has returned too early.
    """
    run = task.run
    if hasattr(run, "hides_mismatches"):
        return

    @wraps(run)
    def run_task(*args: Any, **kwargs: Any) -> Any:
        job_run = current_job_run.get()
        try:
            value = run(*args, **kwargs)
            task_run = current_task_run.get()
            if job_run and job_run.has_calls and task_run and task.request.id == task_run.task_id:
                path_checks.check_return(job_run.calls, job_run.run.job)
            return value
        finally:
            stop = job_run.calls.stop if job_run and job_run.has_calls else None
            if stop and find_difference(stop):
                set_retry_time(stop, None)
                raise Fail("The task's code doesn't match its step history.")  # The run ends with ``stop``.

    run_task.hides_mismatches = True  # type: ignore[attr-defined]
    task.run = run_task
