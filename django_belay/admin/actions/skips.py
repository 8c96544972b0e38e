"""The jobs that an action skips, grouped by reason, in the words of the confirmation page and of the result."""

from dataclasses import dataclass, field
from typing import Final

from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from django_belay._actions import Item
from django_belay._api.formatting import DisplayCount
from django_belay.admin.payload import sanitize
from django_belay.models import JobState

#: Maximum number of job IDs that are named for each reason.
MAX_REPORTED_IDS: Final = 5
#: The number of reasons after which their details no longer tell them apart, so that the report fits in a page.
MAX_REASONS: Final = 20

#: The reasons that the admin translates, by code. Any other is displayed as it was given.
_REASONS: Final = {
    "key_held": _("Another job holds the same unique key."),
    "undone": _("Completed work may have been undone. A job’s own page shows how to finish it."),
    "ancestor_undone": _(
        "An ancestor’s compensations are due or have started. Resume an independent job from its own page."
    ),
    "handler_step": _(
        "An exception handler called step “%(step)s”, which may have undone work. A job’s own page shows how to "
        "finish it."
    ),
    "replaced": _("A newer call has replaced the job. Running it again could overwrite newer work."),
    "owed_undo": _("A cleanup is unfinished, and its remaining compensations would be lost."),
    "undoes_ancestor": _("A parent job that is not selected could fail, and its work would be undone."),
    "result_needed": _("An unfinished parent or workflow may still read the result."),
    "copy_remains": _("A failure handler, a cleanup job or a fork still needs its copy of the data."),
    "other_tags": _("The job has continued with other tags, whose data would be erased too."),
    "waiting": _("A wait can be ended only from a job’s own page."),
    "unconfirmed": _("A call has had no result for over a day, so repeating it must be confirmed."),
    "overdue": _("The deadline has passed. Enter a new deadline, or “none”."),
    "dependency_failed": _("A dependency is still failed or cancelled."),
    "erased": _("The payload was erased."),
    "not_found": _("No such job exists any longer."),
}


@dataclass(slots=True, kw_only=True)
class SkippedJobs:
    """The count and first few IDs of jobs skipped for one reason. ``has_more`` marks a partial count.

    ``detail`` is the jobs' state for the code ``"wrong_state"``, the step for ``"handler_step"``, and the reason
    for a code that has no translation.
    """

    code: str
    detail: str = ""
    count: int = 0
    has_more: bool = False
    ids: list[int] = field(default_factory=list)

    @property
    def reason(self) -> str:
        if self.code in _REASONS:
            return _REASONS[self.code] % {"step": sanitize(self.detail)}
        return sanitize(self.detail[:1].upper() + self.detail[1:].removesuffix(".") + ".")

    def describe(self, *, is_planned: bool = False) -> str:
        count, ids = self.count, ", ".join(map(str, self.ids))
        if self.code == "wrong_state":
            text = ngettext(
                "%(count)s job was skipped because its state is “%(state)s”.",
                "%(count)s jobs were skipped because their state is “%(state)s”.",
                count,
            )
        elif self.code == "state_changed":
            text = ngettext(
                "%(count)s job was skipped because its state changed in the meantime.",
                "%(count)s jobs were skipped because their state changed in the meantime.",
                count,
            )
        elif self.code == "replay_diverged":
            text = ngettext(
                "%(count)s job diverged from its step history: %(ids)s. Replay it from its own page for details.",
                "%(count)s jobs diverged from their step history: %(ids)s. Replay a job from its own page for "
                "details.",
                count,
            )
        elif is_planned:
            text = ngettext(
                "%(count)s job will be skipped: %(ids)s. %(reason)s",
                "%(count)s jobs will be skipped: %(ids)s. %(reason)s",
                count,
            )
        else:
            text = ngettext(
                "%(count)s job was skipped: %(ids)s. %(reason)s",
                "%(count)s jobs were skipped: %(ids)s. %(reason)s",
                count,
            )
        return text % {
            "count": DisplayCount(count, has_more=self.has_more),
            "ids": ids if count <= len(self.ids) else gettext("%(ids)s and others") % {"ids": ids},
            "reason": self.reason,
            "state": dict(JobState.choices).get(self.detail, self.detail),
        }


def add_skip(skipped: list[SkippedJobs], item: Item, code: str | None = None) -> None:
    """Count a skipped job under its reason. ``code`` replaces the item's own."""
    code = code or str(item.code)
    if code == "wrong_state":
        detail = str(item.state)
    elif code == "handler_step" and item.risk:
        detail = str(item.risk.step)
    else:
        detail = "" if code in _REASONS else str(item.reason)
    entries = {(entry.code, entry.detail): entry for entry in skipped}
    if (code, detail) not in entries and len(skipped) >= MAX_REASONS and code != "wrong_state":
        detail = detail and "…"
    if (entry := entries.get((code, detail))) is None:
        skipped.append(entry := SkippedJobs(code=code, detail=detail))
    entry.count += 1
    if len(entry.ids) < MAX_REPORTED_IDS:
        entry.ids.append(item.job_id)
