"""Query conditions on text and JSON that give the same result on both storage backends.

Django's ``icontains`` ignores the case of only ASCII letters on SQLite, and on PostgreSQL with the C locale.
Its JSON lookups on SQLite round integers above 2**63, and miss keys that are not ASCII.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any, Final

from django.db.models import BooleanField, Func, TextField

from django_belay.contract.json_value import json_text

#: No letter above this code point has a case.
_LAST_CASED: Final = 0x1FFFF
#: Up to this size, a float and an integer that are equal also have the same digits.
_MAX_EXACT: Final = 2**53


class ContainsText(Func):
    """Whether an expression contains some text, by default in any case.

    ``before`` and ``after`` are character classes, such as ``[^0-9]``, for the characters next to the text.
    """

    output_field = BooleanField()

    def __init__(
        self, expression: Any, text: str, *, before: str = "", after: str = "", keeps_case: bool = False
    ) -> None:
        super().__init__(expression)
        self.text, self.before, self.after, self.keeps_case = text, before, after, keeps_case

    def as_postgresql(self, compiler: Any, connection: Any, **_: Any) -> Any:
        sql, params = compiler.compile(self.source_expressions[0])
        pattern = self._build_pattern(re.escape)
        return f"({self._pad(sql)} ~ %s)", (*params, f"{self.before}{pattern}{self.after}")

    def as_sqlite(self, compiler: Any, connection: Any, **_: Any) -> Any:
        sql, params = compiler.compile(self.source_expressions[0])
        pattern = self._build_pattern(lambda char: f"[{char}]" if char in "*?[" else char)
        return f"({self._pad(sql)} GLOB %s)", (*params, f"*{self.before}{pattern}{self.after}*")

    def _build_pattern(self, escape: Callable[[str], str]) -> str:
        return "".join(
            ("" if self.keeps_case else _match_any_case(char)) or escape(char) for char in self.text
        )

    def _pad(self, sql: str) -> str:
        return f"(' ' || {sql} || ' ')" if self.before or self.after else sql


def _match_any_case(char: str) -> str:
    """Return a character class of all cases of a letter, or an empty string for any other character."""
    if char.isascii():
        return f"[{char.lower()}{char.upper()}]" if char.isalpha() else ""
    cases = _group_cases().get(char.casefold())
    return f"[{cases}]" if cases else ""


@cache
def _group_cases() -> dict[str, str]:
    groups = defaultdict[str, str](str)
    for char in map(chr, range(_LAST_CASED + 1)):
        if char.swapcase() != char or char.istitle():
            groups[char.casefold()] += char
    return groups


class HasValue(Func):
    """Whether a JSON column has one of ``values`` at a path. A number in the path is an index or a key."""

    output_field = BooleanField()

    def __init__(self, column: str, path: Sequence[str], values: Sequence[Any]) -> None:
        super().__init__(column)
        self.path, self.values = path, values

    def as_postgresql(self, compiler: Any, connection: Any, **_: Any) -> Any:
        sql, params = compiler.compile(self.source_expressions[0])
        values = list(map(json_text, self.values))
        return f"({sql} #> %s::text[] = ANY(%s::jsonb[]))", (*params, list(self.path), values)

    def as_sqlite(self, compiler: Any, connection: Any, **_: Any) -> Any:
        # With two paths, json_extract() returns the stored JSON text instead of converting it. The index
        # stores what json_text() returns, so equal values have equal texts.
        sql, params = compiler.compile(self.source_expressions[0])
        texts = [json_text([one, one]) for value in self.values for one in _list_equal(value)]
        marks = ", ".join(["%s"] * len(texts))
        condition = f"json_type({sql}, %s) IS NOT NULL AND json_extract({sql}, %s, %s) IN ({marks})"
        paths = {_format_path(self.path, with_indexes=with_indexes) for with_indexes in (False, True)}
        return (
            f"({' OR '.join([condition] * len(paths))})",
            tuple(param for path in paths for param in (*params, path, *params, path, path, *texts)),
        )


class TextAt(Func):
    """The text of a JSON column's values at some paths, each after its key. A path without a value adds nothing."""

    output_field = TextField()

    def __init__(self, column: str, paths: Sequence[Sequence[str]]) -> None:
        super().__init__(column)
        self.paths = paths

    def as_postgresql(self, compiler: Any, connection: Any, **_: Any) -> Any:
        sql, _params = compiler.compile(self.source_expressions[0])
        return self._join(f"%s::text || ({sql} #> %s::text[])::text", lambda path: [list(path)])

    def as_sqlite(self, compiler: Any, connection: Any, **_: Any) -> Any:
        # As in HasValue, two paths give the stored text, here as [value,value].
        sql, _params = compiler.compile(self.source_expressions[0])
        value = f"substr(json_extract({sql}, %s, %s), 2, (length(json_extract({sql}, %s, %s)) - 3) / 2)"
        part = f"%s || CASE WHEN json_type({sql}, %s) IS NOT NULL THEN {value} END"
        return self._join(part, lambda path: [_format_path(path, with_indexes=True)] * 5)

    def _join(self, part: str, to_params: Callable[[Sequence[str]], list[Any]]) -> Any:
        sql = " || ".join([f"COALESCE({part} || ', ', '')"] * len(self.paths)) or "''"
        keys = ("" if path[-1].isdigit() else f"{json_text(path[-1])}: " for path in self.paths)
        params = (one for key, path in zip(keys, self.paths, strict=True) for one in (key, *to_params(path)))
        return f"({sql})", tuple(params)


def _format_path(path: Sequence[str], *, with_indexes: bool) -> str:
    first, *rest = path
    parts = (
        f"[{key}]" if with_indexes and re.fullmatch("[0-9]{1,9}", key) else f".{json_text(key)}"
        for key in rest
    )
    return f"$.{json_text(first)}{''.join(parts)}"


def _list_equal(value: Any) -> Iterator[Any]:
    """Yield a value, or both forms of a whole number."""
    if type(value) in (int, float) and abs(value) <= _MAX_EXACT and value == int(value):
        yield from (int(value), float(value))
    else:
        yield value
