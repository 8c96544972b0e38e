"""The states that people see, which tell the ready jobs that are not yet due apart."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from django.db.models import Case, Count, F, OuterRef, Q, QuerySet, Subquery, TextField, Value, When
from django.db.models.lookups import StartsWith
from django.utils.translation import pgettext_lazy

from django_belay import conf
from django_belay.contract.state import INCOMPLETE
from django_belay.models import Job, JobState, Step, retrying_condition
from django_belay.records.reserved import RETRY, SLEEP, THROTTLED

#: The display states of a job that is stored as ``ready`` but is not yet due, with their labels.
DELAYS: Final = {
    "retrying": pgettext_lazy("job state", "retrying"),
    "sleeping": pgettext_lazy("job state", "sleeping"),
    "scheduled": pgettext_lazy("job state", "scheduled"),
}

#: Display states, starting with those most likely to need an operator's attention.
STATES_BY_URGENCY: Final = (
    "failed", "running", "awaiting", "paused", "held", "ready", *DELAYS, "cancelled", "succeeded",
)  # fmt: skip
#: The records whose latest tells why a job is not yet due.
WAITS_AND_WORK: Final = (
    Q(name__startswith=SLEEP)
    | Q(name__startswith=RETRY)
    | Q(name__startswith=THROTTLED)
    | ~Q(name__startswith="$")
)


def with_display_state(jobs: QuerySet[Any]) -> Any:
    """Annotate jobs with ``display_state``, which is the stored state unless the job is ready but not yet due.

    Such a job is ``retrying`` after a failed attempt, ``sleeping`` if it has recorded a sleep and no work since,
    and otherwise ``scheduled``. Only these jobs cost a lookup of steps.
    """
    now = conf.clock().now()
    latest = Step.objects.filter(WAITS_AND_WORK, job=OuterRef("pk")).order_by("-seq").values("name")[:1]
    delay = Case(
        When(retrying_condition(now), then=Value("retrying")),
        When(StartsWith(Subquery(latest), SLEEP), then=Value("sleeping")),
        default=Value("scheduled"),
    )
    is_delayed = Q(state="ready", ready_at__gt=now)
    return jobs.annotate(
        display_state=Case(When(is_delayed, then=delay), default=F("state"), output_field=TextField())
    )


def get_display_state(job: Job) -> str:
    """Return the annotation of ``with_display_state()``, or the stored state of a job that lacks it."""
    return getattr(job, "display_state", job.state)


def get_label(state: str) -> str:
    """Return the translated label of a display state. An unknown state is returned as it is."""
    return str(JobState(state).label if state in JobState.values else DELAYS.get(state, state))


def count_states(jobs: QuerySet[Any]) -> dict[str, int]:
    """Return the number of jobs in each display state."""
    return split_ready(dict(jobs.order_by().values_list("state").annotate(Count("pk"))), jobs)


def split_ready(counts: Mapping[str, int], jobs: QuerySet[Any]) -> dict[str, int]:
    """Turn the counts of the stored states of ``jobs`` into counts of display states.

    This is a separate query, because PostgreSQL would estimate a lookup of steps for every job in any state.
    """
    result = Counter(counts)
    if result["ready"]:
        delayed = with_display_state(jobs.filter(state="ready", ready_at__gt=conf.clock().now())).order_by()
        for state, count in delayed.values_list("display_state").annotate(Count("pk")):
            result["ready"] -= count
            result[state] += count
    return {state: count for state, count in result.items() if count > 0}


def count_unfinished(counts: Mapping[str, int]) -> int:
    """Add up the unfinished jobs in the result of ``count_states()``."""
    return sum(count for state, count in counts.items() if state in INCOMPLETE or state in DELAYS)


def get_urgency(state: str) -> int:
    """Return a state's position in ``STATES_BY_URGENCY``. Unknown states come first."""
    return STATES_BY_URGENCY.index(state) if state in STATES_BY_URGENCY else -1


def read_most_urgent(jobs: QuerySet[Any], columns: Sequence[str], limit: int) -> list[Job]:
    """Load the display state and some columns of up to ``limit`` jobs, most urgent first."""
    ranks = [When(state=state, then=Value(rank)) for rank, state in enumerate(STATES_BY_URGENCY)]
    return list(
        with_display_state(jobs).only(*columns).order_by(Case(*ranks, default=Value(-1)), "id")[:limit]
    )
