"""Run a sweep's tasks so that one that fails does not keep the others from running."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from django_belay.engine.telemetry import sweeper_log
from django_belay.exceptions import Contended, StatementTimeout, Unavailable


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
