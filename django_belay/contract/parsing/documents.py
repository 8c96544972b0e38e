"""Parse JSON that a person typed or saved. Error messages omit values, which may be secret."""

from __future__ import annotations

import json
from typing import Any

from django_belay.contract.json_value import JsonError, loads
from django_belay.contract.parsing.words import ParseError, Warn, ambiguous, clean, quote


def decode_text(data: bytes) -> str:
    """Decode UTF-8, or the UTF-16 that Windows programs write, and remove any byte order mark."""
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        raise ParseError(f"The text is not valid UTF-8 at byte {error.start:,}. Save it as UTF-8.") from None


def parse_json(data: str | bytes, *, warn: Warn | None = None) -> Any:
    """Parse one JSON value. A repeated key is ambiguous, because only its last value is kept."""
    text = data if isinstance(data, str) else decode_text(data)
    if not clean(text):
        raise ParseError("Expected JSON, but the input is empty.")
    # Keep leading line breaks, so that an error has the right line number.
    text = text[: text.index(clean(text))].count("\n") * "\n" + clean(text)
    try:
        value = loads(text.encode("utf-8", "surrogatepass"))
    except JsonError as error:
        problem = error.message.removeprefix("not valid JSON: ")
        raise ParseError(f"The input is not valid JSON: {problem}.{_hint(text)}") from None
    json.loads(text, object_pairs_hook=lambda pairs: _check_keys(pairs, warn))
    return value


def _check_keys(pairs: list[tuple[str, Any]], warn: Warn | None) -> None:
    seen = set()
    for key, _ in pairs:
        if key in seen:
            problem = f"The JSON key {quote(key)} appears more than once in an object."
            ambiguous(warn, problem, reading="Using the last value.")
        seen.add(key)


def _hint(text: str) -> str:
    if any(word in text for word in ("True", "False", "None")):
        return " Write true, false and null in lowercase, and put strings in double quotes."
    if ('"' not in text and any(map(str.isalpha, text))) or "\u201c" in text or "\u201d" in text:
        return ' Put keys and strings in straight double quotes ("), and check that the shell keeps them.'
    return ""
