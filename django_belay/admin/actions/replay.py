"""The replay action, which checks a job's current code against its step history."""

from collections.abc import Iterator, Mapping
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_belay._api.privacy import mask_exceptions
from django_belay.engine.replay_report import display_text
from django_belay.management.output import printable
from django_belay.management.processes.replay import REFUSED, replay_in_subprocess
from django_belay.storage.base import Controlled

#: The reason that is reported for a job whose code does not match its step history.
DIVERGED = "diverged from its step history"

_OUTCOME_MESSAGES = {
    "done": gettext_lazy("The code ran to completion."),
    "blocked": gettext_lazy("The code reached the end of the step history."),
    "raised": gettext_lazy("The code raised an exception."),
    "cancelled": gettext_lazy("The code cancelled the job."),
    "failed": gettext_lazy("The code failed the job."),
    "snoozed": gettext_lazy("The code snoozed the job."),
}


def compare(job_id: int) -> Controlled:
    """Replay a job. The result has a reason unless the job matches its step history."""
    report = replay_in_subprocess(job_id)
    if REFUSED in report:
        return Controlled(job_id=job_id, state=None, reason=str(report[REFUSED]))
    return Controlled(job_id=job_id, state=None, reason=None if report["agrees"] else DIVERGED)


def describe(job_id: int, with_payload: bool) -> dict[str, Any]:
    """Replay a job and return the context for the result page."""
    report: Mapping[str, Any] = replay_in_subprocess(job_id)
    if REFUSED in report:
        return {"error": report[REFUSED]}
    return {
        "matches": report["agrees"],
        "outcome": _OUTCOME_MESSAGES[report["ending"]],
        "rows": list(_rows(report, with_payload=with_payload)),
        "trace": report["trace"] if with_payload else None,
    }


def _rows(report: Mapping[str, Any], *, with_payload: bool) -> Iterator[tuple[str, str]]:
    """Yield the (heading, text) rows of the result table."""
    if blocked := report["blocked"]:
        yield _("Stopped at"), f"{blocked['on']} {blocked['name']}: {display_text(blocked['detail'])}"
    yield _("Replayed steps"), ", ".join(report["read"]) or _("none")
    if report["unread"]:
        yield _("Unused recorded steps"), ", ".join(report["unread"])
    if report["out_of_order"]:
        yield _("Out of order (recorded / requested)"), " / ".join(report["out_of_order"])
    if report["repeated"]:
        yield _("Repeated steps"), ", ".join(report["repeated"])
    if report["misfit"]:
        yield _("Outcome mismatch"), display_text(report["misfit"])
    for text in report["divergences"]:
        yield _("Divergence"), mask_exceptions(text, with_payloads=with_payload)
    if report["matches"] is not None:
        yield (
            _("Result"),
            _("matches the recorded result") if report["matches"] else _("differs from the recorded result"),
        )
    if with_payload and report["ending"] == "done":
        yield _("Value"), printable(report["value"])
    if with_payload and report["error"]:
        yield _("Error"), report["error"]
