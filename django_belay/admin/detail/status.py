"""Why a job stands as it does: what it waits for, since when, and what it costs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

from django.db.models import Count
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.formatting import ago, dollars, is_endless, number, span, tokens, with_distance
from django_belay.admin.payload import legible, named
from django_belay.contract.names import CHILDREN_SIGNAL, job_scope, sleep_step
from django_belay.contract.state import INCOMPLETE, STATES
from django_belay.models import Job

from .queries import Excerpt, attention_first

#: Dependencies that are looked up by name; of more only the states are counted.
NAMED: Final = 200
SHOWN: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Dependencies:
    """How the members stand that a held job needs.

    Attributes:
        open: Those that keep it waiting, what asks for a look first.
        gone: Names without a row: nothing will release the job (rule 33).
    """

    counts: Mapping[str, int] = field(default_factory=dict)
    open: Sequence[Job] = ()
    gone: Sequence[str] = ()


def read_dependencies(job: Job) -> Dependencies:
    """Two queries, however many there are."""
    if job.state != "held" or not job.workflow_id or not job.wf_deps:
        return Dependencies()
    members = Job.objects.in_workflow(job.workflow_id).exclude(pk=job.pk)
    few = len(job.wf_deps) <= NAMED
    if few:
        members = members.filter(wf_name__in=job.wf_deps)
    counts = members.order_by().values("state").annotate(count=Count("pk"))
    found = list(
        members.exclude(state="succeeded").only("id", "kind", "state", "wf_name")
        .order_by(attention_first(), "id")[:SHOWN]
    )  # fmt: skip
    gone: list[str] = []
    if few:
        there = set(members.values_list("wf_name", flat=True))
        gone = [name for name in job.wf_deps if name not in there]
    return Dependencies(counts={group["state"]: group["count"] for group in counts}, open=found, gone=gone)


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """Tells how a job stands, in sentences."""

    job: Job
    excerpt: Excerpt
    now: datetime
    queue_is_paused: bool = False
    dependencies: Dependencies = field(default_factory=Dependencies)

    def sentences(self) -> list[str]:
        """The most important first."""
        if self.job.state not in STATES:
            return [_("This state is unknown here; another SDK may know it.")]
        return list(getattr(self, f"_{self.job.state}")())

    # -- waiting -------------------------------------------------------------------

    def _ready(self) -> Iterator[str]:
        due = self.job.ready_at or self.job.inserted_at
        if due > self.now:
            yield self._not_yet(due)
        else:
            yield format_html(
                _("Due since {when}; waits for a worker of the queue {queue}."),
                when=with_distance(due, self.now),
                queue=named(self.job.queue),
            )
        if self.queue_is_paused:
            yield _("The queue is paused: nothing in it starts.")

    def _not_yet(self, due: datetime) -> str:
        """A failure, a sleep, or whoever enqueued it put the job off."""
        when = with_distance(due, self.now)
        last = self._last_error()
        if self.job.attempt and last.get("attempt") == self.job.attempt:
            return format_html(
                _("Attempt {number} failed; the next one starts at {when}."),
                number=self.job.attempt,
                when=when,
            )
        newest = self.excerpt.steps[-1]["name"] if self.excerpt.steps and not self.excerpt.back else ""
        if newest.startswith(sleep_step("")):
            return format_html(_("Sleeps until {when}."), when=when)
        if self.job.started_at is None:
            return format_html(_("Scheduled for {when}."), when=when)
        return format_html(_("Was put back until {when}."), when=when)

    def _awaiting(self) -> Iterator[str]:
        job, until = self.job, self.job.ready_at
        if job.await_name == CHILDREN_SIGNAL:
            children = self.excerpt.children
            text = ngettext(
                "Waits for {open} of its {total} children.", "Waits for {open} of its {total} children.",
                children.total,
            )  # fmt: skip
            yield format_html(text, open=number(children.open), total=number(children.total))
            return
        name = named(job.await_name or "?")
        if until is None or is_endless(until):
            yield format_html(_("Waits for the signal {name}, without a deadline."), name=name)
        elif until > self.now:
            yield format_html(
                _("Waits for the signal {name} until {when}."), name=name, when=with_distance(until, self.now)
            )
        else:
            yield format_html(
                _("The signal {name} did not come by {when}; waits for a worker to go on without it."),
                name=name,
                when=with_distance(until, self.now),
            )
        if job.await_scope and job.await_scope != job_scope(job.pk):
            yield format_html(_("It looks for it in the inbox {scope}."), scope=named(job.await_scope))

    def _held(self) -> Iterator[str]:
        needed = self.dependencies
        if needed.gone:
            names = ", ".join(legible(name) for name in needed.gone[:SHOWN])
            yield format_html(
                _(
                    "Needs jobs of its workflow that are not there any more, so nothing will start it: {names}."
                ),
                names=names,
            )
        left = sum(count for state, count in needed.counts.items() if state in INCOMPLETE)
        if left or not needed.gone:
            text = ngettext(
                "Held until {count} job of its workflow has ended.",
                "Held until {count} jobs of its workflow have ended.",
                left,
            )
            yield format_html(text, count=number(left))

    def _paused(self) -> Iterator[str]:
        yield _("Frozen by an operator; it goes on when it is unfrozen.")
        if self.job.await_name:
            yield format_html(_("Then it waits for the signal {name}."), name=named(self.job.await_name))

    # -- running -------------------------------------------------------------------

    def _running(self) -> Iterator[str]:
        job = self.job
        worker = named((job.leased_by or "?").partition(":")[0])
        if job.lease_until is not None and job.lease_until > self.now:
            yield format_html(_("Attempt {number} runs on {worker}."), number=job.attempt, worker=worker)
        else:
            when = "?" if job.lease_until is None else with_distance(job.lease_until, self.now)
            yield format_html(
                _(
                    "Its worker {worker} is silent: the lease ran out at {when}. A sweeper takes the job back."
                ),
                worker=worker,
                when=when,
            )
        if job.cancel_requested:
            yield _("It was asked to stop and will at its next step.")
        if last := self._last_sign():
            yield format_html(_("Last sign of life: {ago}."), ago=ago(last, self.now))

    def _last_sign(self) -> datetime | None:
        rows = [*self.excerpt.steps[-1:], *self.excerpt.events[-1:]]
        instants = [self.job.started_at, *(row["inserted_at"] for row in rows)]
        return max((at for at in instants if at is not None), default=None)

    # -- ended ---------------------------------------------------------------------

    def _succeeded(self) -> Iterator[str]:
        job = self.job
        if job.started_at is None or job.finished_at is None:
            yield format_html(_("Succeeded at {when}."), when=self._end())
        else:
            yield format_html(
                _("Succeeded at {when}, {span} after it was first claimed."),
                when=self._end(),
                span=span(job.finished_at - job.started_at),
            )

    def _failed(self) -> Iterator[str]:
        text = ngettext(
            "Failed at {when}, after {count} attempt.",
            "Failed at {when}, after {count} attempts.",
            self.job.attempt,
        )
        yield format_html(text, when=self._end(), count=self.job.attempt)

    def _cancelled(self) -> Iterator[str]:
        yield format_html(_("Cancelled at {when}."), when=self._end())

    def _end(self) -> Any:
        return "?" if self.job.finished_at is None else with_distance(self.job.finished_at, self.now)

    def _last_error(self) -> dict[str, Any]:
        errors = self.job.errors
        last = errors[-1] if isinstance(errors, list) and errors else None
        return last if isinstance(last, dict) else {}


def cost(job: Job) -> list[str]:
    """What the job has spent, and of which budget; nothing where it has neither."""
    found = []
    if job.spent_usd_micros or job.budget_usd_micros is not None:
        shown = [dollars(micros or 0) for micros in (job.spent_usd_micros, job.budget_usd_micros)]
        found.append(_of(job.spent_usd_micros, job.budget_usd_micros, *shown))
    if job.spent_tokens or job.budget_tokens is not None:
        shown = [tokens(count or 0) or number(0) for count in (job.spent_tokens, job.budget_tokens)]
        found.append(_of(job.spent_tokens, job.budget_tokens, *shown))
    return found


def _of(spent: int, budget: int | None, spent_text: str, budget_text: str) -> str:
    if budget is None:
        return spent_text
    share = number(100 * spent / budget if budget else 100)
    return _("%(spent)s of %(budget)s (%(share)s %%)") % {
        "spent": spent_text,
        "budget": budget_text,
        "share": share,
    }
