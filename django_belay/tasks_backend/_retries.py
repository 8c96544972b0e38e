"""As with Django's backends, a task's exception is final unless the task asks for retries.

The row keeps its ``max_attempts``, which a crash and ``RetryAfter`` use.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import Final

from django_belay.engine.run import Run
from django_belay.records.reserved import CLEANUP
from django_belay.registry import JobDefinition, JobOptions

#: The ``meta`` key that is true if a call asks for retries although its task does not.
META_RETRIES: Final = "task_retries"


def asks_for_retries(options: JobOptions) -> bool:
    given = (options.max_attempts, options.backoff, options.retry_on)
    return given != (None, None, None) or bool(options.give_up_on)


def make_errors_final(run: Run, default_attempts: int) -> None:
    """Rule out retries for the rest of a run, unless they were asked for. Call this as the task's code starts."""
    job = run.job
    # A job that was enqueued by its kind, or by an earlier release, has only its max_attempts to show it.
    is_asked_by_call = job.max_attempts != default_attempts or META_RETRIES in job.meta
    if not (is_asked_by_call or job.kind.startswith(CLEANUP)):
        run.definition = _without_default_retries(run.definition)


@lru_cache(maxsize=1024)
def _without_default_retries(definition: JobDefinition) -> JobDefinition:
    if asks_for_retries(definition.options):
        return definition
    return replace(definition, options=replace(definition.options, retry_on=()))
