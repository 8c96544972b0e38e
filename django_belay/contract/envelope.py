"""Encode and decode envelopes, the bytes that store step values and job results (§2).

An envelope that starts with byte 131 uses the Erlang external term format, which only the Elixir SDK writes.
Any other envelope is UTF-8 JSON, which this package writes.
"""

import base64
from dataclasses import dataclass
from typing import Any

from django_belay.contract import etf
from django_belay.contract.etf import DEFAULT_LIMITS, Limits
from django_belay.contract.json_encoding import to_json_type
from django_belay.contract.json_size import find_excess
from django_belay.contract.json_value import JsonError, JsonRules, dumps, loads, round_trip
from django_belay.exceptions import BelayError, StepTooLarge

#: The maximum size of an encoded step value. ``BELAY["MAX_STEP_BYTES"]`` can only lower it.
MAX_STEP_BYTES = 1_048_576
#: The maximum size of an encoded job result. Storing one takes several times as much memory.
MAX_RESULT_BYTES = 64 * 1_048_576
#: The maximum size of an encoded job result on the journal backend.
MAX_JOURNAL_RESULT_BYTES = 4 * 1_048_576

_RULES = JsonRules.envelope(to_json_type)
_PREVIEW_BYTES = 16


class EnvelopeError(BelayError, ValueError):
    """A step value or job result could not be encoded or decoded."""


@dataclass(frozen=True, slots=True)
class Opaque:
    """A stored value that cannot be represented as JSON, such as an Erlang process ID from another SDK.

    Attributes:
        data: The raw stored bytes.
        reason: The reason the value could not be decoded.
    """

    data: bytes
    reason: str

    @property
    def preview(self) -> str:
        """The first 16 bytes of ``data`` in hexadecimal."""
        prefix = self.data[:_PREVIEW_BYTES].hex(" ")
        return prefix + " …" if len(self.data) > _PREVIEW_BYTES else prefix

    def as_json(self) -> dict[str, Any]:
        """Return a JSON placeholder: ``{"$opaque": {"reason": ..., "bytes": ..., "base64": ...}}``."""
        encoded = base64.b64encode(self.data).decode()
        return {"$opaque": {"reason": self.reason, "bytes": len(self.data), "base64": encoded}}

    def __str__(self) -> str:
        return f"<opaque, {len(self.data):,} bytes: {self.reason}; {self.preview}>"

    __repr__ = __str__


def encode(value: Any, *, limit: int | None = None) -> bytes:
    """Encode a step value or job result as compact UTF-8 JSON.

    Tuples and the types listed in ``json_encoding`` are converted to JSON. Decoding does not restore their
    original Python types.

    Raises:
        EnvelopeError: The value cannot be converted to JSON or is nested deeper than 250 levels.
        StepTooLarge: The encoded value is longer than ``limit`` bytes.
    """
    try:
        data = dumps(value, _RULES)
    except JsonError as error:
        raise _as_envelope_error(error) from None
    if limit is not None and len(data) > limit:
        raise _too_large(f"{len(data):,}", limit)
    return data


def encode_and_decode(value: Any, *, limit: int) -> tuple[bytes, Any]:
    """Like ``encode()``, but also return the value that ``decode()`` reads from the result."""
    try:
        data, decoded = round_trip(value, _RULES)
    except JsonError as error:
        raise _as_envelope_error(error) from None
    if len(data) > limit:
        raise _too_large(f"{len(data):,}", limit)
    return data, decoded


def check_step_size(value: Any, *, limit: int) -> None:
    """Raise ``StepTooLarge`` if a value is so far above the limit that encoding it would waste memory."""
    if size := find_excess(value, limit):
        raise _too_large(f"at least {size:,}", limit)


def _as_envelope_error(error: JsonError) -> EnvelopeError:
    return EnvelopeError(f"value{error.short_path}: {error.message}")


def _too_large(size: str, limit: int) -> StepTooLarge:
    return StepTooLarge(
        f"The step's value is {size} bytes when encoded; the limit is {limit:,} (MAX_STEP_BYTES). "
        "Store the data elsewhere and return a reference to it."
    )


def is_etf(data: bytes | memoryview) -> bool:
    """Return whether the data starts with the version byte of the Erlang external term format."""
    return len(data) > 0 and data[0] == etf.VERSION


def decode(data: bytes | memoryview | None, *, limits: Limits = DEFAULT_LIMITS) -> Any:
    """Decode a step value or job result written by any Belay SDK.

    Return ``None`` if no value was stored, and an ``Opaque`` for a valid Erlang term with no JSON equivalent.

    Raises:
        EnvelopeError: The data is malformed or exceeds ``limits``, which bound the time and memory used.
    """
    if data is None:
        return None
    raw = bytes(data)
    if not raw:
        raise EnvelopeError("the encoded value is empty")
    if len(raw) > limits.max_bytes:
        raise EnvelopeError(f"the encoded value is {len(raw):,} bytes; the limit is {limits.max_bytes:,}")
    try:
        return etf.loads(raw, limits=limits) if is_etf(raw) else loads(raw, max_depth=limits.max_depth)
    except etf.NoJsonView as error:
        return Opaque(raw, str(error))
    except (etf.EtfError, JsonError) as error:
        raise EnvelopeError(str(error)) from None


def decode_or_opaque(data: bytes | memoryview | None, *, limits: Limits = DEFAULT_LIMITS) -> Any:
    """Decode a stored value for display, returning an ``Opaque`` if the data is invalid."""
    try:
        return decode(data, limits=limits)
    except EnvelopeError as error:
        return Opaque(b"" if data is None else bytes(data), f"refused: {error}")
