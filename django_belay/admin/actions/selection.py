"""Selections of failure groups, and plain descriptions of what a confirmation page acts on."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Final

from django.core.exceptions import BadRequest, PermissionDenied
from django.db.models import Q
from django.db.models.lookups import In
from django.http import HttpRequest, QueryDict
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_belay.admin.base import has_perm
from django_belay.admin.changelist.filters import ChoiceFilter, TimestampFilter
from django_belay.admin.changelist.views import FilterOnlyChangeList
from django_belay.admin.error_display import describe_exception
from django_belay.admin.job_query import JobListQuerySet
from django_belay.admin.payload import sanitize
from django_belay.models import Job
from django_belay.queries.last_error import FailureKey, LastError
from django_belay.queries.retrying import current_errors

from .definitions import ACTIONS
from .runs import ActionRun

#: The number of groups that the failures page shows, and that an action accepts.
MAX_GROUPS: Final = 50


def get_text(params: QueryDict, name: str) -> str:
    return params.get(name, "").replace("\0", "").strip()


def load_last_errors(ids: Sequence[int]) -> dict[int, dict[str, Any]]:
    """Return the texts of each job's last error, by job ID."""
    parts = {key: LastError(current_errors(), part=key) for key in ("type", "error", "detail", "traceback")}
    return {row["pk"]: dict(row) for row in Job.objects.filter(pk__in=ids).order_by().values("pk", **parts)}


def select_groups(request: HttpRequest, run: ActionRun) -> JobListQuerySet:
    """Return the failed or retrying jobs of the run's groups, or both if the action applies to both."""
    keys: defaultdict[str, list[str | None]] = defaultdict(list)
    for kind, key in _parse_groups(run.groups):
        if key is not None and not has_perm(request, "view_job_payload"):
            raise PermissionDenied
        keys[kind].append(key)
    params, jobs, states = QueryDict(run.query), JobListQuerySet.all_jobs(), ACTIONS[run.action].effects
    if "failed" not in states:
        jobs = jobs.filter_retrying()
    elif not get_text(params, "dismissed"):
        jobs = jobs.filter_unresolved(or_retrying="ready" in states)
    elif "ready" in states:
        jobs = jobs.filter_retrying(or_states=["failed"])
    else:
        jobs = jobs.filter_groups(Q(state="failed"), lambda group: group.state == "failed")
    if queue := get_text(params, "queue"):
        jobs = jobs.filter_groups(Q(queue=queue), lambda group: group.queue == queue)
    condition = Q()
    for kind, wanted in keys.items():
        condition |= (
            Q(kind=kind) if None in wanted else Q(kind=kind) & Q(In(FailureKey(current_errors()), wanted))
        )
    return jobs.filter_groups(Q(kind__in=list(keys)), lambda group: group.kind in keys).filter(condition)


def _parse_groups(groups: Sequence[str]) -> list[tuple[str, str | None]]:
    """Return the kind and failure key in each query string. Without a key, the group is the whole kind."""
    parsed = [(params.get("kind", ""), params.get("failure")) for params in map(QueryDict, groups)]
    if len(parsed) > MAX_GROUPS or any("\0" in f"{kind}{key}" for kind, key in parsed):
        raise BadRequest(f"'group' must be at most {MAX_GROUPS} groups from the failures page.")
    return parsed


def describe_groups(run: ActionRun) -> Iterator[str]:
    """Yield a sentence for each group of ``select_groups()``, and for each filter."""
    for kind, key in _parse_groups(run.groups):
        exception, _at, location = (key or "").partition("@")
        if key is None:
            text = _("Jobs of kind %(kind)s, with any error.")
        elif location:
            text = _("Jobs of kind %(kind)s whose last error is “%(error)s” at %(location)s.")
        else:
            text = _("Jobs of kind %(kind)s whose last error is “%(error)s”.")
        if run.action == "retry" and exception == "budget_exceeded":
            text += " " + _("These jobs would stop again. Open each one to retry it with a higher budget.")
        yield sanitize(text % {"kind": kind, "error": describe_exception(exception), "location": location})
    params = QueryDict(run.query)
    if queue := get_text(params, "queue"):
        yield _("Only jobs in queue %(queue)s.") % {"queue": sanitize(queue)}
    if get_text(params, "dismissed"):
        yield _("Dismissed and expected failures are included.")


def describe_filters(changelist: FilterOnlyChangeList) -> Iterator[str]:
    """Yield a line for the changelist's search text and for each filter or field lookup."""
    if text := changelist.query.strip():
        yield _("Search: “%(text)s”") % {"text": sanitize(text)}
    params: dict[str, Any] = changelist.get_filters_params()
    for spec in changelist.filter_specs:
        values = [params.pop(name)[-1] for name in spec.expected_parameters() if name in params]
        if any(values):
            value = _describe_value(spec, values[0], changelist)
            yield _("%(filter)s: %(value)s") % {"filter": capfirst(spec.title), "value": sanitize(value)}
    for name, values in params.items():
        yield sanitize(f"{name} = {', '.join(values)}")


def _describe_value(spec: Any, value: str, changelist: Any) -> str:
    if isinstance(spec, ChoiceFilter):
        return str(dict(spec.get_options(changelist.root_queryset)).get(value, value))
    if not isinstance(spec, TimestampFilter):
        return value
    sides = {spec.lookup_kwarg_gte: _("from %(time)s"), spec.lookup_kwarg_lte: _("until %(time)s")}
    return " ".join(
        text % {"time": f"{date} {spec.submitted.get(f'{side}_1', '')}".strip()}
        for side, text in sides.items()
        if (date := spec.submitted.get(f"{side}_0"))
    ) or _("any")
