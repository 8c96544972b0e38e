"""Messages that report how many jobs an action changed or skipped."""

from __future__ import annotations

from django.utils.translation import gettext as _
from django.utils.translation import ngettext, ngettext_lazy

from django_belay.admin.formatting import DisplayCount
from django_belay.models import JobState

from .definitions import Action
from .progress import ActionRun, SkippedJobs

_SKIP_MESSAGES = {
    "key_held": ngettext_lazy(
        "%(count)s job was skipped because another job holds its unique key: %(ids)s.",
        "%(count)s jobs were skipped because other jobs hold their unique keys: %(ids)s.",
        "count",
    ),
    "not_found": ngettext_lazy(
        "%(count)s job was skipped because it no longer exists.",
        "%(count)s jobs were skipped because they no longer exist.",
        "count",
    ),
    "dependency_failed": ngettext_lazy(
        "%(count)s job was cancelled again because a dependency failed or was cancelled: %(ids)s.",
        "%(count)s jobs were cancelled again because a dependency failed or was cancelled: %(ids)s.",
        "count",
    ),
    "erased": ngettext_lazy(
        "%(count)s job was skipped because its payload was erased: %(ids)s.",
        "%(count)s jobs were skipped because their payloads were erased: %(ids)s.",
        "count",
    ),
    "no_signal": ngettext_lazy(
        "%(count)s job was skipped because it has no such signal.",
        "%(count)s jobs were skipped because they have no such signal.",
        "count",
    ),
    "replay_diverged": ngettext_lazy(
        "%(count)s job diverged from its step history: %(ids)s. Replay it from its own page for details.",
        "%(count)s jobs diverged from their step history: %(ids)s. Replay a job from its own page for "
        "details.",
        "count",
    ),
    "state_changed": ngettext_lazy(
        "%(count)s job was skipped because its state changed in the meantime.",
        "%(count)s jobs were skipped because their state changed in the meantime.",
        "count",
    ),
    "wrong_state": ngettext_lazy(
        "%(count)s job was skipped because its state is “%(state)s”.",
        "%(count)s jobs were skipped because their state is “%(state)s”.",
        "count",
    ),
    "other": ngettext_lazy(
        "%(count)s job was skipped: %(reason)s (%(ids)s).",
        "%(count)s jobs were skipped: %(reason)s (%(ids)s).",
        "count",
    ),
}


def build_messages(run: ActionRun, action: Action) -> list[str]:
    """Return one message about the changed jobs, followed by one for each skip reason."""
    changed = []
    if run.done or not run.requested:
        changed.append(action.success_message % {"count": DisplayCount(run.done)})
    if run.requested:
        message = ngettext(
            "Cancellation was requested for %(count)s running job.",
            "Cancellation was requested for %(count)s running jobs.",
            run.requested,
        )
        changed.append(message % {"count": DisplayCount(run.requested)})
    return [" ".join(changed), *map(_describe_skipped, run.skipped)]


def _describe_skipped(skipped: SkippedJobs) -> str:
    return _SKIP_MESSAGES[skipped.code] % {
        "count": DisplayCount(skipped.count, has_more=skipped.has_more),
        "ids": _format_ids(skipped),
        "reason": skipped.detail.removesuffix("."),
        "state": dict(JobState.choices).get(skipped.detail, skipped.detail),
    }


def _format_ids(skipped: SkippedJobs) -> str:
    ids = ", ".join(map(str, skipped.ids))
    return ids if skipped.count <= len(skipped.ids) else _("%(ids)s and others") % {"ids": ids}
