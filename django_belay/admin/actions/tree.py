"""How many jobs hang on others, before they are cancelled with them."""

from __future__ import annotations

from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.formatting import Amount
from django_belay.admin.job_query import ListedJobs, Span
from django_belay.contract.state import INCOMPLETE
from django_belay.models import Job

#: Generations, and jobs of one, that are looked at.
GENERATIONS: Final = 20
LOOKED_AT: Final = 10_000


def count_tree(jobs: ListedJobs) -> str:
    """How many of the jobs' descendants have not ended."""
    level = list(jobs.look(Span(), LOOKED_AT + 1).ids)
    seen, found = set(level), 0
    for _generation in range(GENERATIONS):
        if not level:
            return ngettext(
                "%(count)s job that they started, or that those started, has not ended.",
                "%(count)s jobs that they started, or that those started, have not ended.",
                found,
            ) % {"count": Amount(found)}
        if len(level) > LOOKED_AT:
            break
        children = Job.objects.filter(parent_id__in=level).order_by().values_list("pk", "state")
        fresh = {pk: state for pk, state in children[: LOOKED_AT + 1] if pk not in seen}
        found += sum(state in INCOMPLETE for state in fresh.values())
        seen.update(fresh)
        level = list(fresh)
    return _("More than %(count)s jobs hang together here; those that have not ended are all cancelled.") % {
        "count": Amount(LOOKED_AT)
    }
