"""The first status sentence of each of several workflow members, in a fixed number of queries.

``StatusSummary`` writes the sentences, and the jobs share one ``Waits``.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from django.db.models import Case, F, When
from django.utils.translation import gettext as _

from django_belay import queues
from django_belay._api.timezones import to_utc
from django_belay.contract.names import CHILDREN_SIGNAL
from django_belay.contract.state import INCOMPLETE
from django_belay.exceptions import BelayError
from django_belay.models import Job
from django_belay.queries.retrying import step_errors

from .facts import JobFacts
from .states import with_display_state
from .status import StatusSummary
from .style import Style
from .waits import MAX_NAME_LOOKUPS, Waits


class Headline(NamedTuple):
    job: Job
    sentence: str


class _BriefSummary(StatusSummary):
    """A summary that counts neither child jobs nor the usage of a queue's limits."""

    def get_headline(self, queue: queues.QueueInfo | None) -> str:
        job = self.job
        due = to_utc(job.ready_at or job.inserted_at)
        if queue and job.state == "ready" and due <= self.now:
            if queue.is_paused:
                return _("The queue is paused, so no jobs will start.")
            if queue.effective.limits.is_limited:  # It may wait for a limit rather than a worker.
                return self.style.format(_("Due since {when}."), when=self._when(due))
        if job.state == "awaiting" and job.await_name == CHILDREN_SIGNAL:
            return self.style.format(_("Waiting for {things}."), things=self._describe_awaited())
        if (
            job.state == "held"
            and len(job.wf_deps) > MAX_NAME_LOOKUPS
            and not self.facts.missing_dependencies
        ):
            return self.style.format(_("Waiting for {things}."), things=_("its dependencies"))
        self.obstacle = ""
        sentences: Iterator[str] = getattr(self, f"_{job.state}")()
        return next(sentences)


def read_headlines(
    ids: Sequence[int], *, using: str, now: datetime, style: Style, with_payloads: bool
) -> dict[int, Headline]:
    """Return the headlines by job ID, omitting jobs that have finished in the meantime."""
    if not ids:
        return {}
    rows = with_display_state(Job.objects.using(using).filter(pk__in=ids).order_by())
    # A list of dependencies can be long, and only that of a held job is needed.
    rows = rows.defer("input", "meta", "result", "wf_deps").annotate(
        step_errors=step_errors(), held_deps=Case(When(state="held", then=F("wf_deps")))
    )
    jobs = [job for job in rows if job.state in INCOMPLETE]
    for job in jobs:
        job.wf_deps = job.held_deps
    waits = Waits(jobs, now=now, with_payloads=with_payloads)
    all_facts = [JobFacts(job=job, now=now, with_payloads=with_payloads, shared_waits=waits) for job in jobs]
    by_name = {}
    if any(job.state == "ready" for job in jobs):
        with suppress(BelayError):  # The journal may have no owner.
            by_name = {queue.name: queue for queue in queues.list()}
    return {
        facts.job.pk: Headline(
            facts.job, _BriefSummary(facts, style).get_headline(by_name.get(facts.job.queue))
        )
        for facts in all_facts
    }
