"""Find the kind of a spawn or an enqueue that a release before 1.4 stored without one."""

from contextlib import suppress

from django_belay._compat.cpython import find_running_loop
from django_belay.engine.durable.calls import keys
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.index import History
from django_belay.exceptions import JobNotFound


def read_kind(job_run: DurableRun, job_id: int) -> str | None:
    """Return the kind of the job that the call started, or ``None`` if that was pruned. This blocks."""
    found: list[str] = []

    def read() -> None:
        with job_run.run.engine(), suppress(JobNotFound):
            found.append(job_run.steps.retry(lambda: job_run.services.storage.get_job(job_id)).kind)

    if find_running_loop() is None:
        read()
    else:
        keys.call_off_loop(read, job_run.services.hooks)
    return found[0] if found else None


def may_lack_tasks(history: History) -> bool:
    """Return whether an earlier run may have sent a task here without recording it, as 1.5 did.

    A history that has only waits doesn't show its version.
    """
    return history.is_older_than(3) or (history.version is None and history.is_replaying())
