"""As with Django's backends, a task's exception is final unless the task asks for retries.

The row keeps its ``max_attempts``, which a crash and ``RetryAfter`` use.
"""

from dataclasses import replace
from functools import lru_cache

from django_belay.engine.run import Run
from django_belay.records.reserved import CLEANUP, RETRIES_KEY
from django_belay.registry import JobDefinition, JobOptions


def note_retries(options: JobOptions) -> JobOptions:
    """Return a task's options, with a ``meta`` that says if they ask for retries. ``merge_options()`` updates it."""
    return replace(options, meta={**options.meta, RETRIES_KEY: asks_for_retries(options)})


def asks_for_retries(options: JobOptions) -> bool:
    given = (options.max_attempts, options.retry_for, options.backoff, options.retry_on)
    return any(one is not None for one in given) or bool(options.give_up_on)


def make_errors_final(run: Run, default_attempts: int) -> None:
    """Rule out retries for the rest of a run, unless they were asked for. Call this as the task's code starts."""
    job = run.job
    # A job that was enqueued by another SDK, or by an earlier release, has only its max_attempts to show it.
    is_asked_by_call = job.meta.get(RETRIES_KEY, job.max_attempts != default_attempts)
    if not (is_asked_by_call or job.kind.startswith(CLEANUP)):
        run.definition = _without_default_retries(run.definition)


@lru_cache(maxsize=1024)
def _without_default_retries(definition: JobDefinition) -> JobDefinition:
    if asks_for_retries(definition.options):
        return definition
    return replace(definition, options=replace(definition.options, retry_on=()))
