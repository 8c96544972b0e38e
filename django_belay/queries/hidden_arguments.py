"""Keep searches and filters from matching the arguments that ``_api.privacy`` masks, which would let them be guessed."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from django.db.models import Case, Q, QuerySet, TextField, Value, When
from django.db.models.functions import Cast

from django_belay._api.privacy import has_sensitive_argument, list_shown_paths
from django_belay.queries.matching import TextAt
from django_belay.records.reserved import CLEANUP
from django_belay.registry import JobDefinition, registry


def _list_names(definition: JobDefinition) -> list[str]:
    return [prefix + name for prefix in ("", CLEANUP) for name in (definition.kind, *definition.aliases)]


def match_unknown_kinds() -> Q:
    """Match the jobs that hide all their arguments, because they may be defined in a module that failed to import."""
    registry.load()
    if not registry.is_incomplete:
        return Q(kind__in=())
    return ~Q(kind__in=[name for definition in registry for name in _list_names(definition)])


class HiddenArguments:
    """The kinds that have a sensitive argument, and the parts of their inputs that may be searched.

    Args:
        jobs: A queryset, for its database.
        stored_kinds: The kinds of all jobs, if the caller can list them faster than a scan does.
    """

    def __init__(self, jobs: QuerySet[Any], stored_kinds: Iterable[str] = ()) -> None:
        if registry.adopt_task is not None:  # Another backend's task is registered only when it is looked up.
            all_jobs = jobs.model.objects.using(jobs.db).order_by()
            for kind in stored_kinds or all_jobs.values_list("kind", flat=True).distinct():
                registry.find(kind)
        self._kinds = defaultdict[tuple[tuple[str, ...], ...], list[str]](list)
        for definition in registry:
            if has_sensitive_argument(definition.kind):
                self._kinds[tuple(list_shown_paths(definition))] += _list_names(definition)
        self._unknown = match_unknown_kinds()

    def match_jobs(self, path: Sequence[str] = ()) -> Q:
        """Match the jobs that hide any part of the input at a path. Those that hide any at all hide their keys too."""
        kinds = [
            kind
            for shown, kinds in self._kinds.items()
            if not any(tuple(path[: len(one)]) == one for one in shown)
            for kind in kinds
        ]
        return Q(kind__in=kinds) | self._unknown

    def get_input_text(self) -> Case:
        """Return an expression for the text of what a job's input shows."""
        cases = (When(kind__in=kinds, then=TextAt("input", shown)) for shown, kinds in self._kinds.items())
        return Case(
            *cases, When(self._unknown, then=Value("", TextField())), default=Cast("input", TextField())
        )
