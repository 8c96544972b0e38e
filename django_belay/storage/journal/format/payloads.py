"""Select a record's payload codec by its (type, schema) pair."""

from typing import Final, Literal, TypeAlias

from django_belay.exceptions import JournalError

from . import event_v1, event_v2, extension
from .errors import journal_error
from .event_v1 import JobEvent
from .event_v2 import EventV2, decode_event_v2, encode_event_v2
from .extension import Extension, decode_extension, encode_extension
from .limits import READ_LIMITS, ValueLimits
from .mutation import decode_mutation, encode_mutation
from .snapshot import CoreJob, decode_snapshot, encode_snapshot
from .validators import ID_BYTES

Section: TypeAlias = Literal["base", "tail"]
Payload: TypeAlias = CoreJob | JobEvent | EventV2 | Extension

BASE_PAIRS: Final = frozenset({(7, 1), *((kind, 2) for kind in event_v2.CLASSES), (129, 1), (130, 1)})
TAIL_PAIRS: Final = frozenset(
    {(8, 1), *((kind, 2) for kind in event_v2.CLASSES), (128, 1), (129, 1), (131, 1)}
)
_SCHEMAS: Final = frozenset({1, 2})
_MUTATIONS: Final = frozenset(event_v1.CLASSES.values())
_EXTENSIONS: Final = frozenset(extension.CLASSES.values())


def decode_payload(
    record_type: int, schema: int, payload: bytes, section: Section, limits: ValueLimits = READ_LIMITS
) -> Payload:
    """Decode the payload of a record from a base or tail segment.

    Raises:
        UnsupportedFormat: The type and schema are unknown, or not allowed in that kind of segment.
        CorruptRecord: The payload is invalid.
    """
    try:
        if section == "tail" and record_type == 8 and schema == 1:
            return decode_mutation(payload, limits)
        if section == "base" and record_type == 7 and schema == 1:
            return decode_snapshot(payload, limits)
    except JournalError as error:
        key = [payload[:ID_BYTES].hex()] if len(payload) >= ID_BYTES else []  # Both start with the job's key.
        raise journal_error(error.kind, error.refusal, *error.details, *key) from None
    if schema not in _SCHEMAS:
        raise journal_error("unsupported_semantics", "payload_schema", record_type, schema)
    if (record_type, schema) not in (BASE_PAIRS if section == "base" else TAIL_PAIRS):
        raise journal_error("unsupported_semantics", "record_profile", record_type, schema, section)
    if schema == 2:
        return decode_event_v2(record_type, schema, payload, limits)
    return decode_extension(record_type, schema, payload, limits)


def encode_payload(item: Payload) -> tuple[int, int, bytes]:
    """Encode ``item`` and return (record type, schema, payload)."""
    kind = type(item)
    if kind in _MUTATIONS:
        return 8, 1, encode_mutation(item)  # type: ignore[arg-type]
    if kind is CoreJob:
        return 7, 1, encode_snapshot(item)  # type: ignore[arg-type]
    if kind in _EXTENSIONS:
        return item.record_type, 1, encode_extension(item)  # type: ignore[union-attr, arg-type]
    return item.event_type, 2, encode_event_v2(item)  # type: ignore[union-attr, arg-type]
