"""Explain a job that is not retried, because its exception handler made durable calls."""

from dataclasses import fields
from typing import Any

from django.utils.translation import gettext as _

from django_belay.contract.job import Step as StepRow
from django_belay.models import Step
from django_belay.records.cleanup import CLEANED_UP, UNDONE
from django_belay.records.handled_error import HandledError, find_handled_error

from .style import Style


def read_handled_error(job: Any) -> HandledError | None:
    """Return what a job's exception handler did. The records of earlier releases need the whole history."""
    handled = find_handled_error(job, read_steps(job, name__in=(UNDONE, *CLEANED_UP)))
    return handled if handled is None or handled.is_complete else find_handled_error(job, read_steps(job))


def read_steps(job: Any, **filters: Any) -> list[StepRow]:
    """Return a job's records from its model's database, which is readable while a journal has no owner."""
    steps = Step.objects.using(job._state.db).filter(job_id=job.pk, **filters).order_by("seq")
    rows = steps.values(*(field.name for field in fields(StepRow)))
    return [StepRow(**{**row, "value": bytes(row["value"] or b"null")}) for row in rows]


def explain(handled: HandledError, style: Style) -> str:
    """Say why the job is not retried, and how to finish it."""
    if handled.calls:
        text = _("It is not retried, because its exception handler called {name}.")
        cause = style.format(text, name=style.name(handled.list_calls()))
    else:
        cause = _("It is not retried, because its exception handler made a durable call.")
    if handled.can_force:
        advice = _(
            "If the results of its earlier steps still hold, run its failed call again. Otherwise fork it."
        )
    elif handled.fork_point:
        text = _(
            "A retry cannot run the failed work again. Fork it from {name}, or from an earlier step whose "
            "result no longer holds."
        )
        advice = style.format(text, name=style.name(handled.fork_point))
    else:
        advice = _("Fork it from the first step that must run again.")
    return style.join(" ", (cause, advice))


def describe_retry_hint(style: Style) -> str:
    text = _(
        "To keep retries, mark a row as failed with {failure}, undo work with {undo}, call a plain function in the handler, or give the failing step attempts with {option} or {setting}."
    )
    names = {
        "failure": "on_failure",
        "undo": "@step(undo=...)",
        "option": "max_attempts",
        "setting": 'BELAY["STEP_DEFAULTS"]',
    }
    return style.format(text, **{key: style.name(name) for key, name in names.items()})
