"""Run a sweep's tasks so that one that fails does not keep the others from running."""

from collections.abc import Callable, Mapping, Sequence

from django_belay.engine.telemetry import sweeper_log
from django_belay.exceptions import Contended, JobNotFound, StatementTimeout, StorageError, Unavailable


def run_tasks(tasks: Mapping[str, Callable[[], int]], *, must_finish: bool = False) -> int:
    """Try every task, and return the number of rows that they changed. Each name completes "could not".

    Args:
        must_finish: No later sweep will follow, so raise a timeout or a lock conflict instead of logging it.

    Raises:
        Unavailable: Storage was unavailable for a task. The other tasks have still been tried.
    """
    changed, failures = 0, []
    for name, task in tasks.items():
        try:
            changed += task()
        except Unavailable as error:
            if must_finish or not isinstance(error, StatementTimeout | Contended):
                failures.append(error)
            else:
                sweeper_log.warning("The sweeper could not %s, and will try again: %s", name, error)
        except Exception:
            sweeper_log.exception("The sweeper could not %s; continuing with its other tasks.", name)
    if failures:
        raise failures[0]
    return changed


def run_grouped[T](
    task: Callable[[Sequence[T]], int], jobs: Sequence[T], on_error: Callable[[T, StorageError], None]
) -> int:
    """Run a task for a group of jobs, and return the number of changes. The task must be safe to repeat.

    If it fails, try each job by itself, so that one that is unreadable doesn't hold up the others.
    """
    try:
        return task(jobs) if jobs else 0
    except (JobNotFound, StorageError) as error:
        if len(jobs) == 1:
            if isinstance(error, Unavailable):
                raise
            if isinstance(error, StorageError):
                on_error(jobs[0], error)
            return 0
    return sum(run_grouped(task, [job], on_error) for job in jobs)
