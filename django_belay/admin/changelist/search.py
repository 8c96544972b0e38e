"""What the search box of the job list understands.

A job's id, a unique key or a workflow's id, if there is such a job; else words that must all fit: the beginning
of a kind, or ``name=value`` for a value in the input or the metadata.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any, Final

from django.db.models import Q
from django.db.models.fields.json import KeyTransform
from django.utils.text import smart_split, unescape_string_literal

from django_belay.admin.job_query import ListedJobs
from django_belay.contract.json_value import MAX_INPUT_DEPTH, JsonError, check_json, loads
from django_belay.exceptions import InvalidInput

#: Words of a search; each is a condition of its own, and nothing that somebody types has more.
MOST_WORDS: Final = 20

_PAYLOADS: Final = ("input", "meta")
_LAST_CHARACTER: Final = "\U0010ffff"


def search(jobs: ListedJobs, text: str, *, may_read: bool) -> ListedJobs:
    """The jobs that a text means.

    Args:
        may_read: Whether to look into inputs and metadata; without it nothing is found there.
    """
    text = text.strip()
    if not text:
        return jobs
    if "\0" in text:
        return jobs.few(Q(pk__in=()))
    by_name = _by_name(text)
    if ListedJobs.all_there_are().few(by_name).exists():
        return jobs.few(by_name)
    words = list(smart_split(text))
    if len(words) > MOST_WORDS:
        return jobs.few(Q(pk__in=()))
    for number, word in enumerate(words):
        name, equals, value = word.partition("=")
        if not (name and equals):
            jobs = _of_kind(jobs, word)
        elif may_read:
            jobs = _with_value(jobs, name, _values(value), number)
        else:
            return jobs.few(Q(pk__in=()))
    return jobs


def _by_name(text: str) -> Q:
    found = Q(unique_key=text) | Q(workflow_id=text)
    digits = text.removeprefix("#")
    is_id = digits.isascii() and digits.isdigit() and len(digits) < 19
    return found | Q(pk=int(digits)) if is_id else found


def _of_kind(jobs: ListedJobs, start: str) -> ListedJobs:
    # The range is for SQLite, whose LIKE takes A for a, and whose index it can use.
    between = Q(kind__gte=start, kind__lt=start + _LAST_CHARACTER)
    condition = Q(kind__startswith=start) if jobs.is_on_postgres else between
    return jobs.of_groups(condition, lambda group: group.kind.startswith(start))


# -- values ------------------------------------------------------------------------------


def _values(text: str) -> Sequence[Any]:
    """What a value may be in JSON: ``42`` is the number or the text, ``"42"`` the text alone."""
    if text[:1] in ("'", '"') and text[-1:] == text[:1] and len(text) > 1:
        return [unescape_string_literal(text)]
    try:
        value = loads(text.encode("utf-8", "surrogatepass"))
        check_json(value)
    except (JsonError, InvalidInput):  # no JSON, or none that a payload can hold
        return [text]
    return [value, text]


def _with_value(jobs: ListedJobs, name: str, values: Sequence[Any], number: int) -> ListedJobs:
    condition, places = Q(), {}
    for place, path in enumerate(_paths(name)):
        alias = f"searched_{number}_{place}"
        places[alias] = path
        for value in values:
            condition |= Q(**{alias: value})
    found: ListedJobs = jobs.alias(**places).filter(condition)
    return found


class _Key(KeyTransform):
    """A member by its name, which may be digits: Django takes these for a place in an array."""

    def as_postgresql(self, compiler: Any, connection: Any) -> Any:
        column, params, names = self.preprocess_lhs(compiler, connection)
        return f"({column} #> %s)", (*params, names)

    def as_sqlite(self, compiler: Any, connection: Any, **_: Any) -> Any:
        _column, _params, (first, *more) = self.preprocess_lhs(compiler, connection)
        parts = (
            f"[{name}]" if name.isascii() and name.isdigit() else f".{json.dumps(name)}" for name in more
        )
        sql, params = super().as_sqlite(compiler, connection)
        return sql, (f"$.{json.dumps(first)}{''.join(parts)}",) * len(params)


def _paths(name: str) -> Iterator[_Key]:
    """Where a name may stand: ``order.id`` is a key of its own, or ``id`` in ``order``."""
    for column in _PAYLOADS:
        yield _Key(name, column)
        first, *more = name.split(".")
        if 0 < len(more) < MAX_INPUT_DEPTH:
            path = _Key(first, column)
            for key in more:
                path = _Key(key, path)
            yield path
