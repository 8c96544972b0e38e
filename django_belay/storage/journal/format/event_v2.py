"""Event v2: schedule and job result records (record types 7 to 13, schema 2).

There are no public test vectors for types 11 to 13. This project chose their key names, except for
``active_job_id``, ``active_job_ids`` and ``membership_complete``.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass, fields
from itertools import pairwise
from typing import Any, ClassVar, Final, Literal, TypeAlias

from django_belay.exceptions import JournalError

from .errors import journal_error
from .limits import READ_LIMITS, ValueLimits
from .template import Template, map_header, text
from .validators import ID_BYTES, is_id, is_key, is_name, is_optional_time, is_seq, is_time, is_u64
from .value import Value, contains_bytes, decode_value, decode_value_at, encode_value

SCHEMA: Final = 2
CATCH_UP: Final = ("latest", "all")
OVERLAP: Final = ("allow", "skip", "queue")


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleDefinition:
    """A schedule's task and timing. If ``kind`` is "every", ``expression`` is in milliseconds."""

    args: dict[str, Value]
    catch_up: str
    expression: str | int
    kind: Literal["cron", "every"]
    options: dict[str, Value]
    overlap: str
    task: str
    timezone: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleRegistered:
    """The legacy record for registering a schedule."""

    event_type: ClassVar[int] = 7
    at: int
    definition: ScheduleDefinition
    expected_revision: int
    next_at: int
    schedule_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleAdvanced:
    """The legacy record for advancing a schedule to its next occurrence."""

    event_type: ClassVar[int] = 8
    at: int
    due_at: int
    expected_revision: int
    next_at: int
    schedule_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleCancelled:
    event_type: ClassVar[int] = 9
    at: int
    expected_revision: int
    schedule_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultRecorded:
    """The return value of a completed job."""

    event_type: ClassVar[int] = 10
    at: int
    expected_revision: int
    job_id: bytes
    result: Value


@dataclass(frozen=True, slots=True, kw_only=True)
class OccurrenceDelivered:
    """A schedule occurrence that created a job, or was skipped if ``active_job_id`` is None."""

    event_type: ClassVar[int] = 11
    active_job_id: bytes | None
    at: int
    due_at: int
    expected_revision: int
    next_at: int
    schedule_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleCheckpoint:
    """The legacy snapshot of a schedule, with at most one active job."""

    event_type: ClassVar[int] = 12
    active_job_id: bytes | None
    at: int
    cancelled_at: int | None
    definition: ScheduleDefinition
    expected_revision: int
    last_at: int | None
    next_at: int
    registered_at: int
    revision: int
    schedule_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleState:
    """A schedule's full state, including its active jobs. Used for registrations and checkpoints."""

    event_type: ClassVar[int] = 13
    active_job_ids: tuple[bytes, ...]
    at: int
    cancelled_at: int | None
    definition: ScheduleDefinition
    expected_revision: int
    last_at: int | None
    membership_complete: bool
    next_at: int
    registered_at: int
    revision: int
    schedule_id: str


EventV2: TypeAlias = (
    ScheduleRegistered
    | ScheduleAdvanced
    | ScheduleCancelled
    | ResultRecorded
    | OccurrenceDelivered
    | ScheduleCheckpoint
    | ScheduleState
)

CLASSES: Final[dict[int, Callable[..., EventV2]]] = {
    7: ScheduleRegistered,
    8: ScheduleAdvanced,
    9: ScheduleCancelled,
    10: ResultRecorded,
    11: OccurrenceDelivered,
    12: ScheduleCheckpoint,
    13: ScheduleState,
}
_KEYS: Final = {kind: frozenset(f.name for f in fields(cls)) for kind, cls in CLASSES.items()}  # type: ignore[arg-type]
_DEFINITION_KEYS: Final = frozenset(f.name for f in fields(ScheduleDefinition))
_RESULT: Final = Template(
    map_header(4) + text("at") + b"\x04", text("expected_revision") + b"\x04",
    text("job_id") + b"\x07" + ID_BYTES.to_bytes(4), b"", text("result"), ends_with_number=False,
)  # fmt: skip
_ID_HALVES: Final = struct.Struct(">QQ")
_ID_OFFSET: Final = _RESULT.size - len(text("result")) - ID_BYTES
#: The result is nested one level deep in the payload.
_RESULT_LIMITS: Final = ValueLimits(depth=READ_LIMITS.depth - 1)


def decode_event_v2(
    event_type: int, schema: int, payload: bytes | memoryview, limits: ValueLimits = READ_LIMITS
) -> EventV2:
    if event_type not in CLASSES:
        raise journal_error("unsupported_semantics", "unknown_event_type", event_type)
    if schema != SCHEMA:
        raise journal_error("unsupported_semantics", "unsupported_payload_schema", event_type, schema)
    if event_type == 10 and limits is READ_LIMITS:
        result = _match_result(bytes(payload))
        if result is not None:
            return result
    value = decode_value(payload, limits)
    if type(value) is not dict or value.keys() != _KEYS[event_type]:
        raise journal_error("invalid_payload", "invalid_event", event_type)
    arguments: dict[str, Any] = dict(value)
    if "definition" in arguments:
        arguments["definition"] = parse_schedule_definition(value["definition"])
    if "active_job_ids" in arguments:
        members = value["active_job_ids"]
        arguments["active_job_ids"] = tuple(members) if type(members) is list else None
    event = CLASSES[event_type](**arguments)
    check_event_v2(event)
    return event


def _match_result(payload: bytes) -> ResultRecorded | None:
    """Decode a job result on the fast path, or return None if the full decoder is needed."""
    numbers = _RESULT.match(payload)
    if numbers is None or len(payload) > READ_LIMITS.nodes:
        return None
    at, expected, _, _ = numbers
    try:
        result, end = decode_value_at(payload, _RESULT.size, _RESULT_LIMITS)
    except JournalError:
        return None  # The full decoder reports the error.
    job_id = payload[_ID_OFFSET : _ID_OFFSET + ID_BYTES]
    event = ResultRecorded(at=at, expected_revision=expected, job_id=job_id, result=result)
    return event if end == len(payload) and is_time(at) and _is_valid_result(event) else None


def encode_event_v2(event: EventV2) -> bytes:
    check_event_v2(event)
    if type(event) is ResultRecorded:
        payload = _RESULT.pack(event.at, event.expected_revision, *_ID_HALVES.unpack(event.job_id))
        payload += encode_value(event.result, _RESULT_LIMITS)
        if len(payload) <= READ_LIMITS.nodes:  # Larger payloads need the full encoder's limit checks.
            return payload
    value: dict[str, Value] = {key: getattr(event, key) for key in _KEYS[event.event_type]}
    if "definition" in value:
        value["definition"] = serialize_schedule_definition(event.definition)  # type: ignore[union-attr]
    return encode_value(value)


def serialize_schedule_definition(definition: ScheduleDefinition) -> Value:
    """Convert a schedule definition to its stored form."""
    return {key: getattr(definition, key) for key in _DEFINITION_KEYS}


def parse_schedule_definition(value: Value) -> ScheduleDefinition | None:
    """Convert a decoded value to a schedule definition, or return None if it is invalid."""
    if type(value) is not dict or value.keys() != _DEFINITION_KEYS:
        return None
    definition = ScheduleDefinition(**value)  # type: ignore[arg-type]  # checked on the next line
    return definition if is_schedule_definition(definition) else None


def is_schedule_definition(definition: object) -> bool:
    """Return whether the object is a schedule definition with valid fields."""
    if type(definition) is not ScheduleDefinition:
        return False
    maps = (definition.args, definition.options)
    if any(type(item) is not dict or contains_bytes(item) for item in maps):
        return False
    if not (_is_choice(definition.catch_up, CATCH_UP) and _is_choice(definition.overlap, OVERLAP)):
        return False
    if definition.kind == "cron":
        valid_expression = is_name(definition.expression)
    else:
        valid_expression = definition.kind == "every" and is_seq(definition.expression)
    valid_timezone = definition.timezone is None or is_name(definition.timezone)
    return valid_expression and valid_timezone and is_key(definition.task)


def check_event_v2(event: EventV2) -> None:
    """Validate a schedule or result event's fields without reference to other records."""
    if not (is_time(event.at) and _VALIDATORS[event.event_type](event)):
        raise journal_error("invalid_payload", "invalid_event", event.event_type)


def _is_choice(value: object, allowed: tuple[str, ...]) -> bool:
    return type(value) is str and value in allowed


def _is_valid_registered(event: ScheduleRegistered) -> bool:
    valid_identity = is_name(event.schedule_id) and is_u64(event.expected_revision)
    return valid_identity and is_time(event.next_at) and is_schedule_definition(event.definition)


def _is_valid_advanced(event: ScheduleAdvanced | OccurrenceDelivered) -> bool:
    if not (is_name(event.schedule_id) and is_seq(event.expected_revision)):
        return False
    if not (is_time(event.due_at) and is_time(event.next_at)):
        return False
    return event.due_at <= event.at and event.next_at > event.due_at


def _is_valid_delivered(event: OccurrenceDelivered) -> bool:
    return _is_valid_advanced(event) and (event.active_job_id is None or is_id(event.active_job_id))


def _is_valid_cancelled(event: ScheduleCancelled) -> bool:
    return is_name(event.schedule_id) and is_seq(event.expected_revision)


def _is_valid_result(event: ResultRecorded) -> bool:
    return is_id(event.job_id) and is_seq(event.expected_revision) and not contains_bytes(event.result)


def _has_valid_state(event: ScheduleCheckpoint | ScheduleState) -> bool:
    if not (is_name(event.schedule_id) and is_schedule_definition(event.definition)):
        return False
    if not (is_u64(event.expected_revision) and is_seq(event.revision)):
        return False
    times = is_time(event.next_at) and is_time(event.registered_at)
    optional = is_optional_time(event.last_at) and is_optional_time(event.cancelled_at)
    return times and optional and event.revision == event.expected_revision + 1


def _is_valid_checkpoint(event: ScheduleCheckpoint) -> bool:
    return _has_valid_state(event) and (event.active_job_id is None or is_id(event.active_job_id))


def _is_valid_schedule_state(event: ScheduleState) -> bool:
    members = event.active_job_ids
    if type(members) is not tuple or type(event.membership_complete) is not bool:
        return False
    if not all(is_id(member) for member in members):
        return False
    return _has_valid_state(event) and all(a < b for a, b in pairwise(members))


_VALIDATORS: Final[dict[int, Callable[[Any], bool]]] = {
    7: _is_valid_registered,
    8: _is_valid_advanced,
    9: _is_valid_cancelled,
    10: _is_valid_result,
    11: _is_valid_delivered,
    12: _is_valid_checkpoint,
    13: _is_valid_schedule_state,
}
