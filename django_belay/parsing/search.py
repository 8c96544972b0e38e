"""Split a search into terms, and list what each may stand for.

People paste from the job list, an error message, a file manager or a chat. For example, the list shows
``path="C:\\\\new", n=1``, and a file manager copies the same path as ``"C:\\new"``. Quoted text is therefore
searched for both as it is and without its escapes.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from django_belay.contract.json_value import JsonError, check_json, loads
from django_belay.exceptions import InvalidInput
from django_belay.parsing import ParseError, clean

#: Each term adds a condition to the query.
MAX_TERMS: Final = 20
MAX_LENGTH: Final = 2_000

_DOUBLE: Final = "\u201c\u201d\u201e\u00ab\u00bb"
_SINGLE: Final = "\u2018\u2019\u201a"
_STRAIGHTEN: Final = str.maketrans(dict.fromkeys(_DOUBLE, '"') | dict.fromkeys(_SINGLE, "'"))

_NAME: Final = re.compile(rf"([^\s=\"'{_DOUBLE}{_SINGLE}]+)\s*=\s*")
_QUOTED: Final = re.compile(
    rf"""(?: "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])*'
           | "[^"]*" | '[^']*'  # A Windows path can end with a backslash.
           | ["{_DOUBLE}].*?["{_DOUBLE}] | ['{_SINGLE}].*?['{_SINGLE}]
         )(?=[\s,]|$)""",
    re.S | re.X,
)
_WORD: Final = re.compile(r"\S+?(?=,?(?:\s|$))")
_GAP: Final = re.compile(r"[\s,]*")
#: Punctuation that a URL or a message has before an equals sign, and a name rarely does.
_UNUSUAL_NAME: Final = re.compile(r"[/\\?&#:;,()\[\]{}<>]")


class Term(NamedTuple):
    """A part of a search. A job matches if it contains one of ``texts``, or if ``name`` has one of ``values``."""

    texts: tuple[str, ...] = ()
    name: str = ""
    values: tuple[Any, ...] = ()


def parse_terms(text: str) -> list[str]:
    """Split a search into terms, as typed. Raise ``ParseError`` if it is invalid or would match every job."""
    if re.search("[\0\ud800-\udfff]", text):
        raise ParseError("A search can't contain NUL characters or invalid Unicode.")
    if len(text) > MAX_LENGTH:
        raise ParseError(f"A search can have at most {MAX_LENGTH:,} characters.")
    terms = [(typed, term) for typed, term in _split(clean(text)) if term.name or any(term.texts)]
    if not terms:
        raise ParseError("The search is empty.")
    if len(terms) > MAX_TERMS and not any(term.texts for _typed, term in terms):
        raise ParseError(f"A search can have at most {MAX_TERMS} terms.")
    return [typed for typed, _term in terms]


def is_value_term(typed: str) -> bool:
    """Return whether a term has the form ``name=value``."""
    return _NAME.match(typed) is not None


def read_terms(typed: Sequence[str]) -> list[Term]:
    """Return the meaning of the terms from ``parse_terms()``."""
    terms = [term for one in typed for _typed, term in _split(one)]
    if not any(term.texts for term in terms):
        return terms
    whole = _add_straightened(" ".join(typed))
    if len(terms) > MAX_TERMS:
        return [Term(whole)]
    # Among words, name=value may be part of a message, as in "Pool(host='a', port=443): timed out".
    return [term if term.texts else term._replace(texts=whole) for term in terms]


def _split(text: str) -> Iterator[tuple[str, Term]]:
    """Yield each term as it was typed, with any comma that follows it, and its meaning."""
    start = _skip_gap(text, 0)
    while start < len(text):
        named = _NAME.match(text, start)
        value_start = named.end() if named else start
        quoted = _QUOTED.match(text, value_start)
        end = quoted.end() if quoted else _find_end(text, value_start, is_value=bool(named))
        value, typed = text[value_start:end], text[start : end + text.startswith(",", end)]
        strings = _add_straightened(*_unquote(value)) if quoted else _add_straightened(value)
        if named is None:
            yield typed, Term(strings)
        else:
            may_be_text = _UNUSUAL_NAME.search(named[1]) or value.startswith("=")
            values = strings if quoted else (*_read_json(value), *strings)
            yield typed, Term(_add_straightened(text[start:end]) if may_be_text else (), named[1], values)
        start = _skip_gap(text, end)


def _skip_gap(text: str, start: int) -> int:
    gap = _GAP.match(text, start)
    return gap.end() if gap else start


def _find_end(text: str, start: int, *, is_value: bool) -> int:
    """Return where unquoted text ends. A value that is a JSON array or object can contain spaces."""
    if is_value and text.startswith(("[", "{"), start):
        with suppress(ValueError, RecursionError):
            start = json.JSONDecoder().raw_decode(text, start)[1] - 1  # Its closing bracket.
    word = _WORD.match(text, start)
    return word.end() if word else len(text)


def _unquote(text: str) -> list[str]:
    inner = text[1:-1]
    return [inner, re.sub(r"""\\(["'\\])""", r"\1", inner), *_read_json(f'"{inner}"')]


def _read_json(text: str) -> list[Any]:
    """Return the value of JSON text in a list, which is empty if no payload can contain that value."""
    try:
        value = loads(text.encode())
        check_json(value)
    except JsonError, InvalidInput:
        return []
    return [value]


def _add_straightened(*texts: str) -> tuple[str, ...]:
    """Add each text with straight quotes, which phones and editors replace with curly ones."""
    return tuple(dict.fromkeys([*texts, *(text.translate(_STRAIGHTEN) for text in texts)]))
