"""Decode raw journal bytes to JSON for troubleshooting."""

import re
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from typing import Any, Final

from .definition import JobDefinition
from .errors import journal_error
from .event_v1 import decode_event_v1
from .event_v2 import decode_event_v2
from .extension import decode_extension
from .manifest import decode_manifest
from .metadata import decode_current, decode_marker
from .mutation import decode_mutation
from .record import IncompleteRecord, decode_record
from .scan import SegmentScan
from .snapshot import decode_snapshot
from .value import decode_value


def describe(kind: str, data: bytes) -> Any:
    """Decode ``data`` as one of :data:`KINDS` and return a JSON-serializable result.

    Raises:
        JournalError: The kind is unknown or the data is invalid.
    """
    if not is_known_kind(kind):
        raise journal_error("argument", "unknown_kind", kind)
    decode = _DECODERS.get(kind)
    return _as_json(_decode_payload(kind, data)) if decode is None else decode(data)


def is_known_kind(kind: str) -> bool:
    """Return whether ``kind`` matches one of :data:`KINDS`. Unknown event types and schemas match too."""
    return kind in _DECODERS or _EVENT.fullmatch(kind) is not None


def _decode_payload(kind: str, data: bytes) -> object:
    event_type, schema = (int(part) for part in kind.split(":")[1:])
    if (event_type, schema) == (7, 1):
        return decode_snapshot(data)
    if (event_type, schema) == (8, 1):
        return decode_mutation(data)
    if event_type >= 128:
        return decode_extension(event_type, schema, data)
    if event_type >= 7:
        return decode_event_v2(event_type, schema, data)
    return decode_event_v1(event_type, schema, data)


def _describe_record(data: bytes) -> Any:
    decoded = decode_record(data)
    if isinstance(decoded, IncompleteRecord):
        raise journal_error(
            "incomplete_tail", "incomplete", decoded.stage, decoded.available_bytes, decoded.missing_bytes
        )
    return {**_as_json(decoded.record), "size": decoded.size, "remainder_bytes": len(decoded.remainder)}


def _describe_segment(data: bytes) -> Any:
    expected = int.from_bytes(data[8:16])  # Trust the header's segment ID, as there is no file name.
    scan = SegmentScan(
        lambda position, size: data[position : position + size],
        len(data),
        expected_id=expected,
        expected_store=None,
        is_last=True,
    )
    records = [
        {
            "offset": offset,
            "record_type": kind,
            "payload_schema": schema,
            "sequence": sequence,
            "payload_bytes": len(payload),
        }
        for kind, schema, sequence, payload, offset in scan
    ]
    assert scan.header is not None
    return {**_as_json(scan.header), **_as_json(scan.summary), "records": records}


_DECODERS: Final[dict[str, Callable[[bytes], Any]]] = {
    "record": _describe_record,
    "segment": _describe_segment,
    "value": lambda data: _as_json(decode_value(data)),
    "current": lambda data: _as_json(decode_current(data)),
    "manifest": lambda data: _as_json(decode_manifest(data)),
    "marker": lambda data: {"store_id": decode_marker(data).hex()},
}
_EVENT: Final = re.compile(r"event:[0-9]{1,3}:[0-9]{1,3}")
KINDS: Final = (*_DECODERS, "event:TYPE:SCHEMA")


def _as_json(item: Any) -> Any:
    if isinstance(item, bytes):
        return {"hex": item.hex()}
    if isinstance(item, JobDefinition):
        return _as_json(decode_value(item.encoded))
    if is_dataclass(item):
        return {field.name: _as_json(getattr(item, field.name)) for field in fields(item)}
    if isinstance(item, dict):
        return {key: _as_json(value) for key, value in item.items()}
    if isinstance(item, list | tuple):
        return [_as_json(value) for value in item]
    return item
