"""The first status sentence of each of several workflow members, in a fixed number of queries.

``StatusSummary`` writes the sentences. This module loads their facts for all jobs at once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import reduce
from operator import or_
from typing import Any, NamedTuple

from django.db.models import Case, F, Q, When, Window
from django.db.models.functions import Length, RowNumber
from django.utils.translation import gettext as _

from django_belay import queues
from django_belay.contract.names import CHILDREN_SIGNAL, job_scope
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.contract.state import INCOMPLETE
from django_belay.exceptions import BelayError
from django_belay.models import Job, Signal, Step
from django_belay.queries.retrying import step_errors
from django_belay.records.reserved import REQUEST, RETRY, SLEEP, THROTTLED, WAIT_LIST

from .facts import MAX_LISTED, MAX_NAME_LOOKUPS, Dependencies, JobFacts
from .requests import find_prompts
from .states import WAITS_AND_WORK, with_display_state
from .status import StatusSummary
from .style import Style
from .timers import MAX_TIMERS, get_rate_name, is_due_at
from .values import MAX_INTERNAL_BYTES


class Headline(NamedTuple):
    job: Job
    sentence: str


class _LoadedFacts(JobFacts):
    """Facts that are assigned instead of read on first use."""

    prompts: Mapping[str, str]

    def read_prompts(self, names: Any) -> dict[str, str]:
        return {name: self.prompts[name] for name in names if name in self.prompts}


class _BriefSummary(StatusSummary):
    """A summary that counts neither child jobs nor the usage of a queue's limits."""

    def get_headline(self, queue: queues.QueueInfo | None) -> str:
        job = self.job
        due = job.ready_at or job.inserted_at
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
            and not self.facts.dependencies.missing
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
    rows = rows.defer("input", "meta", "result", "wf_deps").annotate(
        step_errors=step_errors(), held_deps=Case(When(state="held", then=F("wf_deps")))
    )
    all_facts = [
        _LoadedFacts(job=job, now=now, with_payloads=with_payloads) for job in rows if job.state in INCOMPLETE
    ]
    ready, awaiting, held = (
        [facts for facts in all_facts if facts.job.state == state] for state in ("ready", "awaiting", "held")
    )
    _load_delays([facts for facts in ready if (facts.job.ready_at or facts.job.inserted_at) > now], using)
    _load_waits(awaiting, using)
    _load_dependencies(held, using)
    by_name = {}
    if ready:
        with suppress(BelayError):  # The journal may have no owner.
            by_name = {queue.name: queue for queue in queues.list()}
    return {
        facts.job.pk: Headline(
            facts.job, _BriefSummary(facts, style).get_headline(by_name.get(facts.job.queue))
        )
        for facts in all_facts
    }


def _load_delays(delayed: Sequence[_LoadedFacts], using: str) -> None:
    """Load the step error, timer or rate limit that keeps each job from being due."""
    for facts in delayed:
        errors = facts.job.step_errors
        facts.step_error = errors[-1] if errors else {}
        facts.timer = facts.awaited_rate = None
    started = {facts.job.pk: facts for facts in delayed if facts.job.started_at and facts.job.ready_at}
    if not started:
        return
    records = Step.objects.using(using).filter(WAITS_AND_WORK, job_id__in=list(started))
    records = records.annotate(
        number=Window(RowNumber(), partition_by="job_id", order_by="-seq"),
        content=Case(When(name__startswith="$", then=F("value"))),
    )
    for row in (
        records.filter(number__lte=MAX_TIMERS).order_by("seq").values("job_id", "name", "number", "content")
    ):
        facts = started[row["job_id"]]
        if row["name"].startswith((SLEEP, RETRY)) and is_due_at(row, facts.job.ready_at):
            facts.timer = row["name"]
        if row["name"].startswith(THROTTLED) and row["number"] == 1:
            facts.awaited_rate = get_rate_name(row["content"])


def _load_waits(awaiting: Sequence[_LoadedFacts], using: str) -> None:
    """Load the names that each job waits for, and the approval requests among them."""
    if not awaiting:
        return
    several = {job_scope(facts.job.pk): facts for facts in awaiting if facts.job.await_name == ANY_SIGNAL}
    signals = Signal.objects.using(using).filter(scope__in=list(several), name=WAIT_LIST)
    wait_lists = dict(signals.values_list("scope", "payload"))
    for scope, facts in several.items():
        facts.awaited = sorted(wait_lists.get(scope) or ())
    requests = Step.objects.using(using).filter(
        job_id__in=[facts.job.pk for facts in awaiting],
        name__in={REQUEST + name for facts in awaiting for name in facts.awaited[:MAX_LISTED]},
    )
    content = Case(When(size__lte=MAX_INTERNAL_BYTES, then=F("value")))
    rows = list(requests.alias(size=Length("value")).order_by().values_list("job_id", "name", content))
    for facts in awaiting:
        own = [(name, value) for job_id, name, value in rows if job_id == facts.job.pk]
        facts.approvals = frozenset(name.removeprefix(REQUEST) for name, _value in own)
        facts.prompts = find_prompts(own) if facts.with_payloads else {}


def _load_dependencies(held: Sequence[_LoadedFacts], using: str) -> None:
    """Load the states of each job's first ``MAX_NAME_LOOKUPS`` dependencies."""
    if not held:
        return
    for facts in held:
        facts.job.wf_deps = facts.job.held_deps
    wanted = (
        Q(workflow_id=facts.job.workflow_id, wf_name__in=facts.job.wf_deps[:MAX_NAME_LOOKUPS])
        for facts in held
    )
    members = Job.objects.using(using).filter(reduce(or_, wanted)).order_by()
    states = {
        (workflow_id, name): state
        for workflow_id, name, state in members.values_list("workflow_id", "wf_name", "state")
    }
    for facts in held:
        found = {
            name: states.get((facts.job.workflow_id, name)) for name in facts.job.wf_deps[:MAX_NAME_LOOKUPS]
        }
        facts.dependencies = Dependencies(
            counts=Counter(filter(None, found.values())),
            missing=[name for name, state in found.items() if not state],
        )
