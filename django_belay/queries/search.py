"""Searching jobs by their arguments and other text, for the admin, ``belay_jobs`` and the MCP server.

A search consists of terms that must all match. A term is ``name=value`` for a value in the input, metadata or last
error, or text in a job's names, input or last error. No index can serve either. Neither matches a sensitive argument.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from operator import or_
from typing import Any, Final

from django.db.models import F, Q, QuerySet, TextField, Value
from django.db.models.functions import Concat
from django.db.models.lookups import Exact

from django_belay.contract.encryption import ENCRYPTED_MARKER
from django_belay.contract.json_value import MAX_INPUT_DEPTH, json_text
from django_belay.parsing.search import Term, is_value_term, parse_terms, read_terms
from django_belay.queries.hidden_arguments import HiddenArguments
from django_belay.queries.last_error import LastError
from django_belay.queries.matching import ContainsText, HasValue, TextAt
from django_belay.queries.retrying import HasStepRetry, StepErrors
from django_belay.records.reserved import SUCCESSION_KEY
from django_belay.utils.masking import MASK

__all__ = ["ERROR_KEYS", "filter_terms", "is_value_term", "match_values", "parse_terms"]

#: The keys of the last error that are searched.
ERROR_KEYS: Final = ("type", "error", "reason")

_NAMES: Final = ("kind", "queue", "wf_name", "cron_name")
#: What surrounds ``name=value`` in a message. A dot or a colon ends it only before a space, unlike in ``n=1.5``.
_BEFORE_PAIR: Final = "[[ \t\n({<,;:?&'\"]"
_AFTER_PAIR: Final = ("[] \t\n)}>,;&'\"]", "[.:!?][ \t\n]")


def filter_terms[JobsT: QuerySet[Any]](
    jobs: JobsT, terms: Sequence[str], *, with_payloads: bool = True, hidden: HiddenArguments | None = None
) -> JobsT:
    """Return the jobs that match all terms. Inputs, metadata and errors match only if ``with_payloads``."""
    for term in read_terms(terms):
        conditions = [_contains(F(name), term) for name in _NAMES if term.texts]
        if with_payloads:
            hidden = hidden or HiddenArguments(jobs)
            conditions += _match_payloads(term, hidden)
        jobs = jobs.filter(reduce(or_, conditions, Q(pk__in=())))
    return jobs


def match_values(term: Term, hidden: HiddenArguments | None = None) -> Iterator[Q]:
    """Yield a condition for each place that a name can refer to. ``order.id`` is a literal or a nested key."""
    keys = term.name.split(".")
    for path in [[term.name], keys] if 1 < len(keys) <= MAX_INPUT_DEPTH and all(keys) else [[term.name]]:
        in_input, in_meta = (Q(HasValue(column, path, term.values)) for column in ("input", "meta"))
        if hidden is not None:
            in_input &= ~hidden.match_jobs(path)
            if MASK in term.values:  # The arguments were pasted from the job list.
                in_input |= hidden.match_jobs(path) & ~Q(Exact(TextAt("input", [path]), ""))
            if path[0] == SUCCESSION_KEY:  # It has the unique key that the job waits for.
                in_meta &= ~hidden.match_jobs()
        yield from (in_input, in_meta)


def _match_payloads(term: Term, hidden: HiddenArguments) -> Iterator[Q]:
    if term.name:
        yield from match_values(term, hidden)
        yield _match_errors(lambda text: _has_pair(text, term))
    if term.texts:
        # Ciphertext would match short terms by chance.
        yield _contains(hidden.get_input_text(), term) & ~Q(input__has_key=ENCRYPTED_MARKER)
        yield _match_errors(lambda text: _contains(text, term))


def _match_errors(match: Callable[[Any], Q]) -> Q:
    in_job = ~Q(errors=[]) & match(_get_error_text(F("errors")))
    return in_job | Q(HasStepRetry("pk")) & match(_get_error_text(StepErrors("pk")))


def _get_error_text(errors: Any) -> Concat:
    parts = [part for key in ERROR_KEYS for part in (LastError(errors, part=key), Value(": "))]
    return Concat(*parts[:-1], output_field=TextField())


def _has_pair(text: Any, term: Term) -> Q:
    """Match a whole ``name=value`` in a message, with or without quotes around the value."""
    values = (value for value in term.values if isinstance(value, str) and value)
    pairs = dict.fromkeys(
        f"{term.name}={quote}{value}{quote}" for value in values for quote in ("", "'", '"')
    )
    conditions = (
        Q(ContainsText(text, pair, before=_BEFORE_PAIR, after=after, keeps_case=True))
        for pair in pairs
        for after in _AFTER_PAIR
    )
    # Each condition reads the error again, so one first rules out most jobs.
    return Q(ContainsText(text, f"{term.name}=", keeps_case=True)) & reduce(or_, conditions, Q(pk__in=()))


def _iter_spellings(text: str) -> Iterator[str]:
    """Yield a text as it is, with the escapes that it has in JSON and in most errors, and as either storage spaces JSON."""
    yield from (text, json_text(text)[1:-1])
    for space in "", " ":
        yield re.sub(r'(":|,(?= ?")) ?', rf"\1{space}", text)


def _contains(expression: Any, term: Term) -> Q:
    spellings = dict.fromkeys(one for text in term.texts for one in _iter_spellings(text))
    before = after = ""
    if term.name:  # customer=Ada is not part of customer=Adam.
        after = "[^0-9A-Za-z]"
    elif term.texts[0].isascii() and term.texts[0].isdigit():  # Nor is a number part of a longer one.
        before = after = "[^0-9]"
    return reduce(or_, (Q(ContainsText(expression, text, before=before, after=after)) for text in spellings))
