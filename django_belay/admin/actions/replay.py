"""Replays asked for in the admin: whether they agree, and for one job where they do not."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_belay.management.output import printable
from django_belay.management.processes.replay import REFUSED, replay_apart
from django_belay.storage.base import Controlled

#: Why a job counts as none that agrees, though it was replayed.
PARTED: Final = "parts ways"

_ENDINGS = {
    "done": gettext_lazy("The code came to its end."),
    "blocked": gettext_lazy("The code came to the end of the record."),
    "raised": gettext_lazy("The code raised an exception."),
    "cancelled": gettext_lazy("The code cancelled the job."),
    "failed": gettext_lazy("The code gave the job up."),
    "snoozed": gettext_lazy("The code put the job off."),
}


def compare(job_id: int) -> Controlled:
    """Replay a job, and say whether code and record agree."""
    facts = replay_apart(job_id)
    if REFUSED in facts:
        return Controlled(job_id=job_id, state=None, reason=str(facts[REFUSED]))
    return Controlled(job_id=job_id, state=None, reason=None if facts["agrees"] else PARTED)


def describe(job_id: int, with_payload: bool) -> dict[str, Any]:
    """Replay a job, and say where code and record part ways; for its page."""
    facts: Mapping[str, Any] = replay_apart(job_id)
    if REFUSED in facts:
        return {"refused": facts[REFUSED]}
    return {
        "agrees": facts["agrees"],
        "ending": _ENDINGS[facts["ending"]],
        "rows": list(_rows(facts, with_payload=with_payload)),
        "trace": facts["trace"] if with_payload else None,
    }


def _rows(facts: Mapping[str, Any], *, with_payload: bool) -> Iterator[tuple[str, str]]:
    """What there is to say, each with its heading."""
    if blocked := facts["blocked"]:
        yield _("Stopped at"), f"{blocked['on']} {blocked['name']}: {blocked['detail']}"
    yield _("Steps read"), ", ".join(facts["read"]) or _("none")
    if facts["unread"]:
        yield _("Recorded, but not asked for"), ", ".join(facts["unread"])
    if facts["out_of_order"]:
        yield _("Recorded there, and read instead"), " / ".join(facts["out_of_order"])
    if facts["repeated"]:
        yield _("Asked for twice"), ", ".join(facts["repeated"])
    if facts["misfit"]:
        yield _("Does not fit"), facts["misfit"]
    if facts["matches"] is not None:
        yield _("Result"), _("as recorded") if facts["matches"] else _("another than recorded")
    if with_payload and facts["ending"] == "done":
        yield _("Value"), printable(facts["value"])
    if with_payload and facts["error"]:
        yield _("Error"), facts["error"]
