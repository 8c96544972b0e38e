"""Query expressions for the jobs that retry a step. ``engine/durable/calls/backoffs.py`` describes their records."""

from typing import Any

from django.db.models import Case, F, IntegerField, JSONField, Q, When
from django.db.models.functions import Coalesce
from django.db.models.lookups import Exact

from django_belay.queries.last_error import ColumnCondition, ColumnFunc, FailureKey, LastError
from django_belay.records.deadlines import DEADLINE
from django_belay.records.reserved import GAVE_UP_SCOPE, RETRYING_SCOPE


class StepRetry(ColumnFunc):
    """The number ``part`` in the ``$retrying`` record of a job ID. It is null once the step has an outcome."""

    postgresql = (
        "(SELECT (r.payload ->> '%(part)s')::int FROM belay_signals AS r "
        "WHERE r.scope = '$retrying' AND r.name = %(expressions)s::text AND NOT EXISTS ("
        "SELECT FROM belay_steps AS s WHERE s.job_id = %(expressions)s "
        "AND s.name IN (r.payload ->> 'step', '$failed:' || (r.payload ->> 'step')) OFFSET 0))"
    )
    sqlite = (
        "(SELECT json_extract(r.payload, '$.%(part)s') FROM belay_signals AS r "
        "WHERE r.scope = '$retrying' AND r.name = CAST(%(expressions)s AS text) AND NOT EXISTS ("
        "SELECT 1 FROM belay_steps AS s WHERE s.job_id = %(expressions)s "
        "AND s.name IN (json_extract(r.payload, '$.step'), '$failed:' || json_extract(r.payload, '$.step'))))"
    )
    output_field = IntegerField()


class IsMarked(ColumnCondition):
    """Whether a job ID names a signal in a scope. As a filter, it makes a query read only those jobs."""

    # With IN instead of an array, PostgreSQL may scan the jobs.
    postgresql = (
        "%(expressions)s = ANY(ARRAY(SELECT r.name::bigint FROM belay_signals AS r "
        "WHERE r.scope = '%(scope)s' AND r.name ~ '^[0-9]{1,18}$' %(others)s))"
    )
    sqlite = (
        "%(expressions)s IN (SELECT CAST(r.name AS integer) FROM belay_signals AS r "
        "WHERE r.scope = '%(scope)s' %(others)s)"
    )
    others = ""

    def __init__(self, job_id: str, *, scope: str) -> None:
        super().__init__(job_id, scope=scope, others=self.others)


class MayRetryStep(IsMarked):
    """Whether a job ID has a ``$retrying`` record."""

    def __init__(self, job_id: str) -> None:
        super().__init__(job_id, scope=RETRYING_SCOPE)


class MayRetry(MayRetryStep):
    """Like ``MayRetryStep``, but also true for a ready job that has used an attempt. Those have an index."""

    others = "UNION ALL SELECT j.id FROM belay_jobs AS j WHERE j.state = 'ready' AND j.attempt > 0"


class HasStepRetry(MayRetryStep):
    """Like ``MayRetryStep``, for a query that scans many jobs anyway."""

    # The limit keeps the list small enough for PostgreSQL to hash it.
    postgresql = "%(expressions)s::text IN (SELECT r.name FROM belay_signals AS r WHERE r.scope = '$retrying' LIMIT 50000)"


class StepErrors(ColumnFunc):
    """The ``$step_errors`` record of a job ID, even if the job has resumed since."""

    postgresql = sqlite = (
        "(SELECT r.payload FROM belay_signals AS r "
        "WHERE r.scope = 'job:' || %(expressions)s AND r.name = '$step_errors')"
    )
    output_field = JSONField()


class _EarlierErrors(ColumnFunc):
    """A job's ``errors`` without the last entry."""

    postgresql = "(%(expressions)s - -1)"
    sqlite = "json_remove(%(expressions)s, '$[#-1]')"
    output_field = JSONField()


def gave_up_condition() -> Q:
    """Return the condition for jobs that were still being retried when a deadline cancelled them."""
    is_overdue = Exact(LastError("errors", part="reason"), DEADLINE)
    # CASE keeps the planner from reading the index of all cancelled jobs.
    is_cancelled = Case(When(Q(is_overdue, state="cancelled"), then=True), default=False)
    return Q(IsMarked("pk", scope=GAVE_UP_SCOPE), is_cancelled)


def is_retrying_step() -> Q:
    """Return the condition that a ready job last parked to retry a step."""
    return Q(state="ready") & Q(Exact(StepRetry("pk", part="job_attempt"), F("attempt")))


def step_errors(default: Any = None) -> Case:
    """Return the first and last errors of the step that a job waits to retry, in the format of ``errors``."""
    return Case(When(is_retrying_step(), then=StepErrors("pk")), default=default, output_field=JSONField())


def current_errors() -> Case:
    """Return the errors of the step that a job waits to retry, or else the job's own.

    If a deadline has ended the retries, these are the errors before it.
    """
    earlier = Coalesce(StepErrors("pk"), _EarlierErrors("errors"))
    # A cancellation that came during an attempt shares its entry with the error.
    is_hidden = Q(state="cancelled") & Q(Exact(LastError("errors", part="error"), "")) & gave_up_condition()
    return step_errors(
        default=Case(When(is_hidden, then=earlier), default=F("errors"), output_field=JSONField())
    )


def error_condition(exception: str, location: str) -> Q:
    """Return the condition that selects the jobs with the exception and location of a ``FailureGroup``."""
    return Q(Exact(FailureKey(current_errors()), f"{exception}@{location}"))
