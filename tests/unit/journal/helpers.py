"""Journal encoders, decoders and checks that only tests need."""

from __future__ import annotations

import struct
from dataclasses import asdict
from typing import Any

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files.inspection import error_as_json, inspect
from django_belay.storage.journal.files.recovery import Progress
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.event_v1 import JobEvent, check_event, get_body_fields
from django_belay.storage.journal.format.limits import MAX_U64
from django_belay.storage.journal.format.record import Record, _check_fields, pack_record
from django_belay.storage.journal.format.segment import check_block
from django_belay.storage.journal.format.validators import ZERO_ID
from django_belay.storage.journal.format.value import encode_value

LEGACY_MAGIC = b"TAYI"
LEGACY = struct.Struct(">4sBBH16sI")
LEGACY_BYTES = 28


def encode_record(record: Record) -> bytes:
    """Validate and encode a record."""
    if type(record) is not Record:
        raise journal_error("argument", "invalid_argument", "record")
    _check_primitives(record)
    if record.format_version == 0:
        raise journal_error("argument", "invalid_record", "invalid_format", 0)
    if record.format_version != 1:
        raise journal_error("unsupported_physical", "format", record.format_version)
    if record.flags:
        raise journal_error("unsupported_physical", "flags", record.flags)
    length = len(record.payload)
    try:
        _check_fields(record.record_type, 0, record.payload_schema, record.sequence, length)
    except Exception as error:
        reason = getattr(error, "refusal", "")
        raise journal_error("argument", "invalid_record", reason, *getattr(error, "details", ())) from None
    return pack_record(record.record_type, record.payload_schema, record.sequence, record.payload)


def _check_primitives(record: Record) -> None:
    for name, top in (
        ("format_version", 255),
        ("record_type", 255),
        ("flags", 255),
        ("payload_schema", 255),
        ("sequence", MAX_U64),
    ):
        value = getattr(record, name)
        if type(value) is not int or not 0 <= value <= top:
            raise journal_error("argument", "field", name)
    if type(record.payload) is not bytes:
        raise journal_error("argument", "field", "payload")


def encode_event_v1(event: JobEvent) -> bytes:
    """Encode a job event without a mutation record. It must not have an availability order."""
    check_event(event)
    if getattr(event, "availability_order", None) is not None:
        raise journal_error("argument", "invalid_event", "availability_order")
    fields = get_body_fields(event)
    fields.update(at=event.at, expected_revision=event.expected_revision, job_id=event.job_id)
    return encode_value(fields)


def decode_legacy_marker(data: bytes | memoryview) -> bytes:
    """Return the store ID from the STORE file of a Store v1 directory."""
    view = memoryview(data)
    check_block(view, LEGACY_MAGIC, LEGACY_BYTES)
    store_id = bytes(LEGACY.unpack_from(view)[4])
    if store_id == ZERO_ID:
        raise journal_error("physical_corruption", "invalid_store_id")
    return store_id


def verify(path: str, *, progress: Progress | None = None) -> dict[str, Any]:
    """Return a store's summary or its first error as a dictionary with an ``ok`` key."""
    try:
        return {"ok": True, **asdict(inspect(path, progress=progress))}
    except JournalError as error:
        return error_as_json(error)
