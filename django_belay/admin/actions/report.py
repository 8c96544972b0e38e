"""What an action did, in sentences: done, and skipped with the reasons."""

from __future__ import annotations

from django.utils.translation import gettext as _
from django.utils.translation import ngettext, ngettext_lazy

from django_belay.admin.formatting import Amount
from django_belay.models import JobState

from .definitions import Action
from .progress import Run, Skipped
from .replay import PARTED

_REASONS = {
    "key held": ngettext_lazy(
        "%(count)s job was skipped, since another job holds its unique key: %(ids)s.",
        "%(count)s jobs were skipped, since other jobs hold their unique keys: %(ids)s.",
        "count",
    ),
    "not found": ngettext_lazy(
        "%(count)s job was skipped, since it is gone.",
        "%(count)s jobs were skipped, since they are gone.",
        "count",
    ),
    "doomed": ngettext_lazy(
        "%(count)s job was cancelled again at once, since one that it depends on has failed or was cancelled: %(ids)s.",
        "%(count)s jobs were cancelled again at once, since ones that they depend on have failed or were cancelled: %(ids)s.",
        "count",
    ),
    "no signal": ngettext_lazy(
        "%(count)s job was skipped, since it has no such signal.",
        "%(count)s jobs were skipped, since they have no such signal.",
        "count",
    ),
    PARTED: ngettext_lazy(
        "The code of %(count)s job parts ways with its record: %(ids)s. Replay it from its page to see where.",
        "The code of %(count)s jobs parts ways with their records: %(ids)s. Replay one from its page to see where.",
        "count",
    ),
    "changed": ngettext_lazy(
        "%(count)s job was skipped, since its state changed before its turn came.",
        "%(count)s jobs were skipped, since their states changed before their turn came.",
        "count",
    ),
}
_IN_STATE = ngettext_lazy(
    "%(count)s job was skipped, since its state is “%(state)s”.",
    "%(count)s jobs were skipped, since their state is “%(state)s”.",
    "count",
)
_OTHERWISE = ngettext_lazy(
    "%(count)s job was skipped: %(reason)s (%(ids)s).",
    "%(count)s jobs were skipped: %(reason)s (%(ids)s).",
    "count",
)


def sentences(run: Run, action: Action) -> list[str]:
    """What came of a run: first what was changed, then what was skipped and why."""
    changed = []
    if run.done or not run.requested:
        changed.append(action.did % {"count": Amount(run.done)})
    if run.requested:
        asked = ngettext(
            "%(count)s running job was asked to stop.",
            "%(count)s running jobs were asked to stop.",
            run.requested,
        )
        changed.append(asked % {"count": Amount(run.requested)})
    return [" ".join(changed), *(_skipped(reason, skipped) for reason, skipped in run.skipped.items())]


def _skipped(reason: str, skipped: Skipped) -> str:
    facts = {
        "count": Amount(skipped.count, is_more=skipped.is_more),
        "reason": reason,
        "ids": _named(skipped),
    }
    if reason.startswith("state is "):
        state = reason.removeprefix("state is ")
        label = JobState(state).label if state in JobState.values else state
        return _IN_STATE % {**facts, "state": label}
    return _REASONS.get(reason, _OTHERWISE) % facts


def _named(skipped: Skipped) -> str:
    ids = ", ".join(map(str, skipped.ids))
    return ids if skipped.count <= len(skipped.ids) else _("%(ids)s and others") % {"ids": ids}
