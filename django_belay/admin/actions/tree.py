"""Counting descendants for the confirmation page of "Cancel with descendants"."""

from __future__ import annotations

from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.formatting import DisplayCount
from django_belay.admin.job_query import IdRange, JobListQuerySet
from django_belay.contract.state import INCOMPLETE
from django_belay.models import Job

#: Limits on the depth of the count and on the number of jobs per level.
MAX_DEPTH: Final = 20
MAX_PER_LEVEL: Final = 10_000


def describe_descendants(jobs: JobListQuerySet) -> str:
    """Return a message with the number of unfinished descendants of ``jobs``."""
    level = list(jobs.scan(IdRange(), MAX_PER_LEVEL + 1).ids)
    seen, count = set(level), 0
    for _generation in range(MAX_DEPTH):
        if not level:
            return ngettext(
                "The selected jobs have %(count)s unfinished descendant.",
                "The selected jobs have %(count)s unfinished descendants.",
                count,
            ) % {"count": DisplayCount(count)}
        if len(level) > MAX_PER_LEVEL:
            break
        children = Job.objects.filter(parent_id__in=level).order_by().values_list("pk", "state")
        unseen = {pk: state for pk, state in children[: MAX_PER_LEVEL + 1] if pk not in seen}
        count += sum(state in INCOMPLETE for state in unseen.values())
        seen.update(unseen)
        level = list(unseen)
    return _(
        "These job trees contain more than %(count)s jobs. All unfinished jobs in them will be cancelled."
    ) % {"count": DisplayCount(MAX_PER_LEVEL)}
