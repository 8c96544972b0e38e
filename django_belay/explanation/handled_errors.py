"""Explain a job that is not retried, because its exception handler made durable calls."""

from __future__ import annotations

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

    def read(**filters: Any) -> HandledError | None:
        steps = Step.objects.using(job._state.db).filter(job_id=job.pk, **filters).order_by("seq")
        rows = steps.values(*(field.name for field in fields(StepRow)))
        return find_handled_error(
            job, [StepRow(**{**row, "value": bytes(row["value"] or b"null")}) for row in rows]
        )

    handled = read(name__in=(UNDONE, *CLEANED_UP))
    return handled if handled is None or handled.is_complete else read()


def explain(handled: HandledError, style: Style) -> str:
    """Say why the job is not retried, and how to finish it."""
    if handled.calls:
        text = _("It is not retried, because its exception handler called {name}.")
        cause = style.format(text, name=style.name(handled.list_calls()))
    else:
        cause = _("It is not retried, because its exception handler made a durable call.")
    if handled.can_force:
        advice = _("If the results of its earlier steps still hold, force a retry. Otherwise fork it.")
    elif handled.fork_point:
        text = _(
            "A forced retry cannot run the failed work again. Fork it from {name}, or from an earlier step whose "
            "result no longer holds."
        )
        advice = style.format(text, name=style.name(handled.fork_point))
    else:
        advice = _("Fork it from the first step that must run again.")
    return style.join(" ", (cause, advice))


def describe_retry_hint(style: Style) -> str:
    text = _(
        "To keep retries, use {abort}, call a plain function in the handler, or give the failing step attempts with {option} or {setting}."
    )
    names = {"abort": "ctx.on_abort()", "option": "max_attempts", "setting": 'BELAY["STEP_DEFAULTS"]'}
    return style.format(text, **{key: style.name(name) for key, name in names.items()})
