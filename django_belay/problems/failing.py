"""Find the kinds of jobs that have failed or keep failing."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from django.db.models import Case, Count, F, Max, Min, Q, When
from django.utils.translation import gettext as _

from django_belay._api.timezones import to_utc
from django_belay.contract.actions import Retry
from django_belay.failures import stored_jobs
from django_belay.fields import EARLIEST
from django_belay.models import (
    UNRESOLVED_CLEANUP,
    UNRESOLVED_GAVE_UP,
    UNRESOLVED_PARTS,
    recovered_condition,
    unfrozen_condition,
)
from django_belay.queries.last_error import IsUnresolved
from django_belay.queries.retrying import IsMarked, MayRetryStep, StepRetry
from django_belay.records.cleanup import Cancellation
from django_belay.records.reserved import CLEANUP, OVER_BUDGET_SCOPE
from django_belay.registry import registry

#: Retries are normal. They are a problem once a job has failed this often, or this many jobs of a kind retry.
MIN_ATTEMPTS: Final = 3
MIN_RETRYING: Final = 10
#: The number of retrying jobs, or of failed cleanup jobs, to read.
MAX_EXAMINED: Final = 5_000
#: The number of exceeded budgets that get a problem at a time.
MAX_LISTED: Final = 10


@dataclass(slots=True)
class FailingKind:
    """The failures of one kind that are neither dismissed nor expected.

    Attributes:
        retrying: The number of unfinished jobs that have failed an attempt, or whose current step has.
        attempts: The most attempts that one of those jobs or steps has failed.
        has_more: Whether only some of the retrying jobs were read.
        owes_work: Whether they include a cleanup job whose job is still failed or cancelled.
        cancelled: How many of the ``failed`` jobs are cleanup jobs that were cancelled instead.
        gave_up: How many of them were retried until a deadline cancelled them.
    """

    kind: str
    failed: int = 0
    last_failure: datetime | None = None
    retrying: int = 0
    attempts: int = 0
    has_more: bool = False
    owes_work: bool = False
    queues: set[str] = field(default_factory=set)
    cancelled: int = 0
    gave_up: int = 0

    @property
    def keeps_retrying(self) -> bool:
        """Whether the retries alone are a problem."""
        return self.attempts >= MIN_ATTEMPTS or self.retrying >= MIN_RETRYING


def describe_owed_work() -> str:
    return _(
        "Work remains to be undone. A failed or cancelled cleanup job is kept until a retry succeeds, "
        "or until you undo the work yourself and dismiss it."
    )


def _owes_work(kind: str, failed: int) -> bool:
    """Return false if the jobs of a kind's failed cleanup jobs have all been retried, as with a higher budget."""
    if not kind.startswith(CLEANUP):
        return False
    jobs = stored_jobs().order_by()
    keys = jobs.unresolved().filter(kind=kind).values_list("unique_key", flat=True)[:MAX_EXAMINED]
    ids = [abort.job_id for key in keys if (abort := Cancellation.handled_by(kind, key))]
    return failed > MAX_EXAMINED or jobs.filter(pk__in=ids, state__in=Retry.states).exists()


def find_exceeded_budgets() -> list[tuple[int, str]]:
    """Return the IDs and kinds of the newest jobs whose budget has stopped a descendant, but not the job itself."""
    is_exceeded = Q(spent_usd_micros__gt=F("budget_usd_micros")) | Q(spent_tokens__gt=F("budget_tokens"))
    jobs = stored_jobs().filter(IsMarked("pk", scope=OVER_BUDGET_SCOPE), is_exceeded)
    return list(jobs.exclude(state__in=Retry.states).values_list("pk", "kind")[:MAX_LISTED])


def find_failing_kinds() -> list[FailingKind]:
    """Return the kinds that need attention, those with the most failures first."""
    jobs = stored_jobs().order_by()
    kinds: dict[str, FailingKind] = {}
    for part in UNRESOLVED_PARTS:
        groups = jobs.filter(part).values_list("kind")
        for kind, count, last, *queues in groups.annotate(
            jobs=Count("*"), last=Max("finished_at"), low=Min("queue"), high=Max("queue")
        ):
            item = kinds.setdefault(kind, FailingKind(kind))
            item.failed += count
            item.cancelled += count if part is UNRESOLVED_CLEANUP else 0
            item.gave_up += count if part is UNRESOLVED_GAVE_UP else 0
            item.last_failure = max(filter(None, (item.last_failure, to_utc(last))), default=None)
            item.owes_work = _owes_work(kind, item.failed)
            item.queues.update(queues)
    if registry.extensions:  # Only they mark errors as expected, and reading the errors is slow.
        jobs = jobs.filter(IsUnresolved("errors"))
    # Jobs that are due or running count too, or the problem would end whenever they are tried again.
    waiting = list(jobs.retrying(EARLIEST).values_list("pk", "kind", "queue", "attempt")[:MAX_EXAMINED])
    retried = jobs.running().filter(
        ~recovered_condition(), ~unfrozen_condition(is_running=True), attempt__gt=MIN_ATTEMPTS
    )
    running = retried.values_list("pk", "kind", "queue", "attempt")
    step_attempt = Case(
        When(state__in=("ready", "running", "awaiting"), then=StepRetry("pk", part="attempt"))
    )
    in_steps = jobs.annotate(step_attempt=step_attempt).filter(MayRetryStep("pk"), step_attempt__gt=0)
    steps = list(in_steps.values_list("pk", "kind", "queue", "step_attempt")[:MAX_EXAMINED])
    counted: set[int] = set()
    for job_id, kind, queue, attempt in (*waiting, *running, *steps):
        item = kinds.setdefault(kind, FailingKind(kind))
        item.retrying += job_id not in counted
        counted.add(job_id)
        item.attempts = max(item.attempts, attempt)
        item.has_more = MAX_EXAMINED in (len(waiting), len(steps))
        item.queues.add(queue)
    failing = [item for item in kinds.values() if item.failed or item.keeps_retrying]
    return sorted(failing, key=lambda item: (-item.failed - item.retrying, item.kind))
