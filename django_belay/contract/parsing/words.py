"""Parse names, lists, choices and booleans, and suggest corrections for misspelled names."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Collection
from typing import TypeVar

from django_belay.contract.masking import mask_secrets
from django_belay.exceptions import BelayError

ChoiceT = TypeVar("ChoiceT", bound=str)
Warn = Callable[[str], None]

# ASCII whitespace, no-break spaces, the zero-width space and the byte order mark.
_BLANK = " \t\r\n\f\v\u00a0\u202f\u200b\ufeff"
_SPELLINGS = {"canceled": "cancelled"}
_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "no", "n", "off", "0"), False),
}


class ParseError(BelayError, ValueError):
    """Typed text is invalid or ambiguous. The message consists of complete sentences."""


def invalid(text: str, problem: str) -> ParseError:
    """Return an error whose message starts with the quoted text."""
    return ParseError(f"{quote(text)} {problem}")


def ambiguous(warn: Warn | None, problem: str, *, reading: str, advice: str = "") -> None:
    """Report the reading that is used for ambiguous text. Without ``warn``, raise an error instead."""
    if warn is None:
        raise ParseError(f"{problem} {advice}".rstrip())
    warn(f"{problem} {reading} {advice}".rstrip())


def quote(text: str) -> str:
    """Quote text for an error message, shortened and without passwords."""
    return f"{mask_secrets(repr(text[:1000])):.80}"


def clean(text: str) -> str:
    """Remove the invisible characters that copying, files and environment variables add around a value."""
    return text.strip(_BLANK)


def parse_name(text: str) -> str:
    """Parse a case-sensitive name. Reject an empty one, which usually comes from an unset shell variable."""
    if not (name := clean(text)):
        raise ParseError("The value is empty.")
    return name


def parse_list(text: str) -> list[str]:
    """Parse one or more names that are separated by commas or line breaks, omitting duplicates."""
    items = [name for item in text.replace("\n", ",").split(",") if (name := clean(item))]
    if not items:
        raise ParseError("The value is empty.")
    return list(dict.fromkeys(items))


def parse_choice(text: str, choices: Collection[ChoiceT]) -> ChoiceT:
    """Return the choice that the text spells."""
    word = clean(text).casefold()
    for choice in choices:
        if choice.casefold() in (word, _SPELLINGS.get(word)):
            return choice
    raise invalid(text, f"is an invalid choice. {hint_for(word, choices)}")


def parse_boolean(text: str) -> bool:
    """Parse ``true``, ``yes``, ``on``, ``1`` or their opposites."""
    if (value := _BOOLEANS.get(clean(text).lower())) is None:
        raise invalid(text, "is neither true nor false.")
    return value


def suggest(name: str, known: Collection[str]) -> str | None:
    """Return the known name that is most similar to ``name``, or ``None`` if none is similar."""
    by_folded = {candidate.casefold(): candidate for candidate in known}
    matches = difflib.get_close_matches(name[:255].casefold(), by_folded, n=1)
    return by_folded[matches[0]] if matches else None


def hint_for(name: object, known: Collection[str], default: str | None = None) -> str:
    """Return a sentence that suggests the most similar known name, or else ``default`` or all the names."""
    if (match := suggest(str(name), known)) is not None:
        return f"Did you mean {match!r}?"
    return default or f"Choose from {', '.join(sorted(known))}."
