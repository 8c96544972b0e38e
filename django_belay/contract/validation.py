"""Checks for the names, texts, numbers and payloads that callers pass to the public API."""

import re
import reprlib
from collections.abc import Callable
from typing import Any, Final

import orjson

from django_belay.contract.encryption import DATA_MARKER, is_encrypted_data
from django_belay.contract.job import JSON
from django_belay.contract.json_size import to_bounded_jsonb
from django_belay.contract.json_value import dump_jsonb
from django_belay.contract.lazy import is_lazy, resolve_lazy
from django_belay.contract.money import Budget
from django_belay.contract.refusals import recurring
from django_belay.exceptions import ConfigurationError, InvalidInput, PayloadTooLarge

MAX_NAME_LENGTH: Final = 255
MAX_TEXT: Final = 1_000
MAX_INT4: Final = 2**31 - 1
# Control characters and lone surrogates. PostgreSQL cannot store some of these as text.
_INVALID_CHARACTERS: Final = re.compile("[\x00-\x1f\x7f\ud800-\udfff]")


def check_name(label: str, value: object, error: Callable[[str], Exception] = ConfigurationError) -> str:
    """Return ``value`` if it is a valid name, as for a queue or kind. Otherwise raise ``error``."""
    if (
        not isinstance(value, str)
        or not value
        or len(value) > MAX_NAME_LENGTH
        or _INVALID_CHARACTERS.search(value)
    ):
        raise recurring(
            error(
                f"{label} must be a string of 1 to {MAX_NAME_LENGTH} characters without control characters, "
                f"got {'a lazy string' if is_lazy(value) else reprlib.repr(value)}."
            )
        )
    return value


def check_text(label: str, value: str) -> str:
    """Return ``value`` if it is a short string that PostgreSQL can store."""
    if not isinstance(value := resolve_lazy(value), str):
        raise recurring(InvalidInput(f"must be a string, got {type(value).__name__}.", path=label))
    if len(value) > MAX_TEXT:
        raise recurring(
            InvalidInput(f"must be at most {MAX_TEXT:,} characters, got {len(value):,}.", path=label)
        )
    dump_jsonb(value, path=label)
    return value


def check_number(label: str, value: int, *, minimum: int, maximum: int) -> int:
    """Validate an integer's range. Leaving this to PostgreSQL would abort the caller's transaction."""
    if type(value) is not int or not minimum <= value <= maximum:
        raise recurring(
            InvalidInput(
                f"must be an integer from {minimum:,} to {maximum:,}, got {value!r:.60}.", path=label
            )
        )
    return value


def check_budget(budget: Budget) -> None:
    """Raise ``InvalidInput`` unless ``budget`` is a ``Budget`` with at least one limit."""
    if not isinstance(budget, Budget) or (budget.usd is None and budget.tokens is None):
        raise recurring(
            InvalidInput(f"must be a Budget with usd or tokens, got {budget!r:.60}.", path="budget")
        )


def check_payload(payload: JSON, limits: Any, what: str = "payload") -> JSON:
    """Return a copy, as it is stored, of the payload of a signal, message, reply, event or published value.

    ``limits`` has ``max_depth`` and ``max_signal_bytes``.
    """
    limit, setting = limits.max_signal_bytes, 'BELAY["MAX_SIGNAL_BYTES"]'
    _, data = to_bounded_jsonb(
        payload, path="payload", max_depth=limits.max_depth, max_bytes=limit, setting=setting
    )
    if len(data) > limit:
        raise PayloadTooLarge(what, size=len(data), limit=limit, setting=setting)
    copy = orjson.loads(data)
    if is_encrypted_data(copy):
        raise recurring(
            InvalidInput(f"the key {DATA_MARKER!r} is reserved for encrypted data.", path="payload")
        )
    return copy
