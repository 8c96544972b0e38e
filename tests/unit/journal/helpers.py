"""Journal encoders, decoders and checks that only tests need."""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files.inspection import error_as_json, inspect
from django_belay.storage.journal.files.recovery import Progress
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.event_v1 import JobEvent, check_event, get_body_fields
from django_belay.storage.journal.format.record import Record, pack_record
from django_belay.storage.journal.format.segment import check_block
from django_belay.storage.journal.format.validators import ZERO_ID
from django_belay.storage.journal.format.value import encode_value

LEGACY_MAGIC = b"TAYI"
LEGACY = struct.Struct(">4sBBH16sI")
LEGACY_BYTES = 28


def catch_error(call: Callable[..., Any], *args: Any, **kwargs: Any) -> JournalError:
    """Assert that a call raises JournalError, and return the error."""
    with pytest.raises(JournalError) as caught:
        call(*args, **kwargs)
    return caught.value


def catch_code(call: Callable[..., Any], *args: Any, **kwargs: Any) -> str:
    """Assert that a call raises JournalError, and return the error code."""
    return catch_error(call, *args, **kwargs).refusal


def encode_record(record: Record) -> bytes:
    assert (record.format_version, record.flags) == (1, 0)
    return pack_record(record.record_type, record.payload_schema, record.sequence, record.payload)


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
