"""Search for the job changelist.

The text is first tried as a job ID, unique key or workflow ID. If no job matches, it is split into terms that
must all match. A term is ``name=value`` for a value in the input or metadata, the start or a dotted part of a
kind, or any text that the list shows.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from functools import reduce
from operator import or_
from typing import Any, Final

from django.db.models import Q, TextField, Value
from django.db.models.fields.json import KeyTransform
from django.db.models.functions import Cast, Concat
from django.db.models.lookups import IContains
from django.utils.text import smart_split, unescape_string_literal

from django_belay.admin.job_query import JobListQuerySet
from django_belay.admin.urls import parse_digits
from django_belay.contract.json_value import MAX_INPUT_DEPTH, JsonError, check_json, loads
from django_belay.exceptions import InvalidInput
from django_belay.inspection.last_error import LastError
from django_belay.models import Job
from django_belay.registry import registry

#: Each term adds a condition to the query, so a search with more terms than this returns nothing.
MAX_TERMS: Final = 20

#: The keys of the last error that the list shows.
ERROR_KEYS: Final = ("type", "error", "reason")

_PAYLOADS: Final = ("input", "meta")
_NAMES: Final = ("kind", "queue", "wf_name", "cron_name")


def search(jobs: JobListQuerySet, text: str, *, with_payloads: bool) -> JobListQuerySet:
    """Filter ``jobs`` by the search text. Inputs and errors match only if ``with_payloads``."""
    text = text.strip()
    if not text:
        return jobs
    if "\0" in text:
        return jobs.filter_selective(Q(pk__in=()))
    by_identifier = _match_identifier(text)
    if JobListQuerySet.all_jobs().filter_selective(by_identifier).exists():
        return jobs.filter_selective(by_identifier)
    terms = list(smart_split(text if '"' in text else re.sub(r" *= *", "=", text)))
    if len(terms) > MAX_TERMS:
        return jobs.filter_selective(Q(pk__in=()))
    plain_words = sum("=" not in term for term in terms)
    for number, term in enumerate(terms):
        name, equals, value = term.partition("=")
        if not (name and equals) or term[0] in "'\"":
            # A plain word in a longer search is more likely to be part of an error message.
            kinds = _match_kinds(jobs, term) if "." in term or plain_words == 1 else None
            jobs = _filter_kinds(jobs, kinds) if kinds else _filter_text(jobs, _unquote(term), with_payloads)
        elif with_payloads:
            jobs = _filter_value(jobs, name, _parse_values(value), number)
        else:
            return jobs.filter_selective(Q(pk__in=()))
    return jobs


def _match_identifier(text: str) -> Q:
    keys = [text, *(extension.get_unique_key(text) for extension in registry.extensions)]
    condition = Q(unique_key__in=keys) | Q(workflow_id=text)
    job_id = parse_digits(text.removeprefix("#"))
    return condition if job_id is None else condition | Q(pk=job_id)


def _match_kinds(jobs: JobListQuerySet, text: str) -> set[str]:
    """Return the kinds that start with ``text`` or have it as a dotted part."""
    return {kind for kind in _list_kinds(jobs) if kind.startswith(text) or f".{text}." in f"{kind}."}


def _filter_kinds(jobs: JobListQuerySet, kinds: set[str]) -> JobListQuerySet:
    return jobs.filter_groups(Q(kind__in=kinds), lambda group: group.kind in kinds)


def _filter_text(jobs: JobListQuerySet, text: str, with_payloads: bool) -> JobListQuerySet:
    """Filter by any text that a row of the list shows. No index can serve this."""
    condition = reduce(or_, (Q((f"{name}__icontains", text)) for name in _NAMES))
    if with_payloads:
        parts = [part for key in ERROR_KEYS for part in (LastError("errors", part=key), Value(": "))]
        error = IContains(Concat(*parts[:-1], output_field=TextField()), text)
        condition |= Q(IContains(Cast("input", TextField()), text)) | (~Q(errors=[]) & Q(error))
    return jobs.filter(condition)


def _list_kinds(jobs: JobListQuerySet) -> set[str]:
    if not jobs.is_on_postgres:
        return set(Job.objects.order_by().values_list("kind", flat=True).distinct())
    if not jobs.groups.is_complete:
        return set()
    running = Job.objects.filter(state="running").order_by().values_list("kind", flat=True).distinct()
    return jobs.groups.distinct("kind") | set(running)


def _unquote(text: str) -> str:
    is_quoted = len(text) > 1 and text[0] in "'\"" and text[-1] == text[0]
    return unescape_string_literal(text) if is_quoted else text


def _parse_values(text: str) -> Sequence[Any]:
    """Return the JSON values to match. ``42`` matches a number or a string, and ``"42"`` only a string."""
    if (unquoted := _unquote(text)) != text:
        return [unquoted]
    try:
        value = loads(text.encode("utf-8", "surrogatepass"))
        check_json(value)
    except (JsonError, InvalidInput):  # Not JSON, or not valid in a payload.
        return [text]
    return [value, text]


def _filter_value(jobs: JobListQuerySet, name: str, values: Sequence[Any], number: int) -> JobListQuerySet:
    condition, aliases = Q(), {}
    for index, path in enumerate(_paths(name)):
        alias = f"searched_{number}_{index}"
        aliases[alias] = path
        for value in values:
            condition |= Q(**{alias: value})
    matches: JobListQuerySet = jobs.alias(**aliases).filter(condition)
    return matches


class _Key(KeyTransform):
    """A JSON key lookup that allows numeric keys, which Django would treat as array indexes."""

    def as_postgresql(self, compiler: Any, connection: Any) -> Any:
        column, params, names = self.preprocess_lhs(compiler, connection)
        return f"({column} #> %s)", (*params, names)

    def as_sqlite(self, compiler: Any, connection: Any, **_: Any) -> Any:
        _column, _params, (first, *rest) = self.preprocess_lhs(compiler, connection)
        parts = (
            f"[{name}]" if name.isascii() and name.isdigit() else f".{json.dumps(name)}" for name in rest
        )
        sql, params = super().as_sqlite(compiler, connection)
        return sql, (f"$.{json.dumps(first)}{''.join(parts)}",) * len(params)


def _paths(name: str) -> Iterator[_Key]:
    """Yield the JSON paths that a name can refer to. ``order.id`` is either a literal or a nested key."""
    for column in _PAYLOADS:
        yield _Key(name, column)
        first, *rest = name.split(".")
        if 0 < len(rest) < MAX_INPUT_DEPTH:
            path = _Key(first, column)
            for key in rest:
                path = _Key(key, path)
            yield path
