"""Decode stored values within limits that suit a display."""

from typing import Any, Final

from django_belay.contract.envelope import decode_or_opaque
from django_belay.contract.etf import Limits

#: Maximum size of a value that is loaded as part of a list.
MAX_BYTES: Final = 8_192
#: Decoding limits for listed values, since a few compressed bytes can expand to a million terms.
_LIMITS: Final = Limits(max_inflated_bytes=65_536, max_elements=10_000)
#: Maximum size loaded for an internal step's value, enough for the IDs of 50,000 child jobs.
MAX_INTERNAL_BYTES: Final = 524_288


def decode(data: bytes | memoryview | None) -> Any:
    """Decode a stored value. Return an ``Opaque`` if it is undecodable or exceeds the decoding limits."""
    return decode_or_opaque(data, limits=_LIMITS)
