"""Searching jobs by their arguments and other text, for the admin, ``belay_jobs`` and the MCP server.

A search consists of terms that must all match. A term is ``name=value`` for a value in the input or metadata, or
text in a job's names, input or last error. No index can serve either.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from functools import reduce
from operator import or_
from typing import Any, Final, TypeVar

from django.db.models import F, Q, QuerySet, TextField, Value
from django.db.models.fields.json import KeyTransform
from django.db.models.functions import Cast, Concat
from django.db.models.lookups import IContains, Regex
from django.utils.text import smart_split, unescape_string_literal

from django_belay.contract.encryption import ENCRYPTED_MARKER
from django_belay.contract.json_value import MAX_INPUT_DEPTH, JsonError, check_json, loads
from django_belay.exceptions import InvalidInput
from django_belay.parsing import ParseError, clean
from django_belay.queries.last_error import LastError
from django_belay.queries.retrying import HasStepRetry, StepErrors

#: Each term adds a condition to the query.
MAX_TERMS: Final = 20

#: The keys of the last error that are searched.
ERROR_KEYS: Final = ("type", "error", "reason")

_PAYLOADS: Final = ("input", "meta")
_NAMES: Final = ("kind", "queue", "wf_name", "cron_name")

JobsT = TypeVar("JobsT", bound=QuerySet[Any])


def parse_terms(text: str) -> list[str]:
    """Split a search into terms. Raise ``ParseError`` if it is invalid or would match every job."""
    terms = list(smart_split(clean(text if '"' in text else re.sub(r" *= *", "=", text))))
    if not any(map(_unquote, terms)):
        raise ParseError("The search is empty.")
    if len(terms) > MAX_TERMS:
        raise ParseError(f"A search can have at most {MAX_TERMS} terms.")
    if re.search("[\0\ud800-\udfff]", text):
        raise ParseError("A search can't contain NUL characters or invalid Unicode.")
    return terms


def is_value_term(term: str) -> bool:
    """Return whether a term has the form ``name=value``."""
    return "=" in term and term[0] not in "='\""


def filter_terms(jobs: JobsT, terms: Sequence[str], *, with_payloads: bool = True) -> JobsT:
    """Return the jobs that match all terms. Inputs, metadata and errors match only if ``with_payloads``."""
    for number, term in enumerate(terms):
        if not is_value_term(term):
            jobs = jobs.filter(_match_text(_unquote(term), with_payloads))
        elif with_payloads:
            name, _equals, value = term.partition("=")
            jobs = _filter_value(jobs, name, _parse_values(value), number)
        else:
            return jobs.filter(pk__in=())
    return jobs


def _match_text(text: str, with_payloads: bool) -> Q:
    condition = reduce(or_, (_contains(F(name), text) for name in _NAMES))
    if with_payloads:
        # Ciphertext would match short terms by chance.
        condition |= _contains(Cast("input", TextField()), text) & ~Q(input__has_key=ENCRYPTED_MARKER)
        condition |= ~Q(errors=[]) & _match_error(F("errors"), text)
        condition |= Q(HasStepRetry("pk")) & _match_error(StepErrors("pk"), text)
    return condition


def _match_error(errors: Any, text: str) -> Q:
    parts = [part for key in ERROR_KEYS for part in (LastError(errors, part=key), Value(": "))]
    return _contains(Concat(*parts[:-1], output_field=TextField()), text)


def _contains(expression: Any, text: str) -> Q:
    """Match text in any case. A number does not match part of a longer number."""
    condition = Q(IContains(expression, text))
    is_number = text.isascii() and text.isdigit()
    return condition & Q(Regex(expression, f"(^|[^0-9]){text}([^0-9]|$)")) if is_number else condition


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


def _filter_value(jobs: JobsT, name: str, values: Sequence[Any], number: int) -> JobsT:
    condition, aliases = Q(), {}
    for index, path in enumerate(_paths(name)):
        alias = f"searched_{number}_{index}"
        aliases[alias] = path
        for value in values:
            condition |= Q(**{alias: value})
    return jobs.alias(**aliases).filter(condition)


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
