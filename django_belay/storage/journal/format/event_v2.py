"""Event v2: schedule and job result records (record types 7 to 13, schema 2).

Every schedule record has the keys ``at``, ``schedule_id`` and ``expected_revision``, which is the schedule's current
revision, or 0 for a new schedule. Job IDs are 32 lowercase hexadecimal digits. The types add these keys:

- 7 has ``definition`` and ``next_at``. It replaces the schedule.
- 8 has ``due_at`` and ``next_at``. It advances a schedule that is due at ``due_at`` and isn't cancelled.
- 9 has none. It cancels the schedule.
- 11 is like 8, with ``active_job_id``. It also adds the job to the active jobs, and removes finished ones.
- 12 sets ``active_job_id``, ``cancelled_at``, ``definition``, ``last_at``, ``next_at``, ``registered_at`` and
  ``revision``.
- 13 is like 12, with ``active_job_ids`` (ascending) and ``membership_complete``.

The new revision is the record's sequence number for types 7 to 9, and otherwise ``expected_revision`` + 1. The
exception is compaction, which writes each schedule as a new one with its existing ``revision``.

The first release of django-belay wrote raw job IDs, no ``active_job_id`` in type 13, and the previous revision plus 1
for types 7 to 9. That form can still be read, and compaction converts it.

A result record (type 10) needs a completed job with the expected revision. It replaces any earlier result, and doesn't
change the revision.
"""

import re
import struct
from collections.abc import Callable
from dataclasses import dataclass, fields
from itertools import pairwise
from typing import Any, ClassVar, Final, Literal, TypeAlias, get_args

from django_belay.exceptions import JournalError

from .errors import journal_error
from .limits import MAX_U64, READ_LIMITS, ValueLimits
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

    def is_valid(self) -> bool:
        valid_identity = is_name(self.schedule_id) and is_u64(self.expected_revision)
        return valid_identity and is_time(self.next_at) and is_schedule_definition(self.definition)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleAdvanced:
    """The legacy record for advancing a schedule to its next occurrence."""

    event_type: ClassVar[int] = 8
    at: int
    due_at: int
    expected_revision: int
    next_at: int
    schedule_id: str

    def is_valid(self) -> bool:
        return _is_valid_advanced(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleCancelled:
    event_type: ClassVar[int] = 9
    at: int
    expected_revision: int
    schedule_id: str

    def is_valid(self) -> bool:
        return is_name(self.schedule_id) and is_seq(self.expected_revision)


# Treat instances as immutable. Freezing the class would slow down recovery, which creates millions.
@dataclass(slots=True)
class ResultRecorded:
    """The return value of a completed job."""

    event_type: ClassVar[int] = 10
    at: int
    expected_revision: int
    job_id: bytes
    result: Value

    def is_valid(self) -> bool:
        return is_id(self.job_id) and is_seq(self.expected_revision) and not contains_bytes(self.result)


@dataclass(frozen=True, slots=True, kw_only=True)
class OccurrenceDelivered:
    """A schedule occurrence that created the job ``active_job_id``, or was skipped."""

    event_type: ClassVar[int] = 11
    active_job_id: str | bytes | None
    at: int
    due_at: int
    expected_revision: int
    next_at: int
    schedule_id: str

    def is_valid(self) -> bool:
        return (
            _is_valid_advanced(self)
            and self.expected_revision < MAX_U64
            and _is_optional_id(self.active_job_id)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleCheckpoint:
    """The legacy snapshot of a schedule, with at most one active job."""

    event_type: ClassVar[int] = 12
    active_job_id: str | bytes | None
    at: int
    cancelled_at: int | None
    definition: ScheduleDefinition
    expected_revision: int
    last_at: int | None
    next_at: int
    registered_at: int
    revision: int
    schedule_id: str

    def is_valid(self) -> bool:
        if not (_has_valid_state(self) and _is_optional_id(self.active_job_id)):
            return False
        return self.last_at is None or self.last_at < self.next_at


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleState(ScheduleCheckpoint):
    """A schedule's full state, including its active jobs. Used for registrations and checkpoints."""

    event_type: ClassVar[int] = 13
    active_job_ids: tuple[str, ...]
    membership_complete: bool

    def is_valid(self) -> bool:
        return ScheduleCheckpoint.is_valid(self) and _has_valid_members(self, _is_hex_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class NonstandardScheduleState:
    """The form of :class:`ScheduleState` that the first release of django-belay wrote. Tay rejects it."""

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

    def is_valid(self) -> bool:
        return _has_valid_state(self) and _has_valid_members(self, is_id)


EventV2: TypeAlias = (
    ScheduleRegistered
    | ScheduleAdvanced
    | ScheduleCancelled
    | ResultRecorded
    | OccurrenceDelivered
    | ScheduleCheckpoint
    | ScheduleState
    | NonstandardScheduleState
)

CLASSES: Final[dict[int, Callable[..., EventV2]]] = {
    cls.event_type: cls for cls in get_args(EventV2) if cls is not NonstandardScheduleState
}
_KEYS: Final = {cls: frozenset(f.name for f in fields(cls)) for cls in get_args(EventV2)}
_HEX_ID: Final = re.compile("(?!0{32})[0-9a-f]{32}")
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
    if event_type == 10 and len(payload) <= min(limits.nodes, limits.binary_bytes) and limits.depth >= 64:
        result = _match_result(bytes(payload))
        if result is not None:
            return result
    value = decode_value(payload, limits)
    event_class = CLASSES[event_type]
    if event_class is ScheduleState and type(value) is dict and "active_job_id" not in value:
        event_class = NonstandardScheduleState
    if type(value) is not dict or value.keys() != _KEYS[event_class]:
        raise journal_error("invalid_payload", "invalid_event", event_type)
    arguments: dict[str, Any] = dict(value)
    if type(definition := arguments.get("definition")) is dict and definition.keys() == _DEFINITION_KEYS:
        arguments["definition"] = ScheduleDefinition(**definition)  # check_event_v2() validates it.
    if "active_job_ids" in arguments:
        members = value["active_job_ids"]
        arguments["active_job_ids"] = tuple(members) if type(members) is list else None
    event = event_class(**arguments)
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
    event = ResultRecorded(at, expected, job_id, result)
    return event if end == len(payload) and is_time(at) and event.is_valid() else None


def encode_event_v2(event: EventV2, limits: ValueLimits = READ_LIMITS) -> bytes:
    check_event_v2(event)
    if type(event) is ResultRecorded:
        payload = _RESULT.pack(event.at, event.expected_revision, *_ID_HALVES.unpack(event.job_id))
        payload += encode_value(event.result, _RESULT_LIMITS if limits is READ_LIMITS else limits)
        if len(payload) <= READ_LIMITS.nodes:  # Larger payloads need the full encoder's limit checks.
            return payload
    value: dict[str, Value] = {key: getattr(event, key) for key in _KEYS[type(event)]}
    if "definition" in value:
        value["definition"] = {key: getattr(value["definition"], key) for key in _DEFINITION_KEYS}
    return encode_value(value, limits)


def is_schedule_definition(definition: object) -> bool:
    """Return whether the object is a schedule definition with valid fields."""
    if type(definition) is not ScheduleDefinition:
        return False
    maps = (definition.args, definition.options)
    if any(type(item) is not dict or contains_bytes(item) for item in maps):
        return False
    if definition.catch_up not in CATCH_UP or definition.overlap not in OVERLAP:
        return False
    if definition.kind == "cron":
        valid_expression = is_name(definition.expression)
    else:
        valid_expression = definition.kind == "every" and is_seq(definition.expression)
    valid_timezone = definition.timezone is None or is_name(definition.timezone)
    return valid_expression and valid_timezone and is_key(definition.task)


def check_event_v2(event: EventV2) -> None:
    """Validate a schedule or result event's fields without reference to other records."""
    if not (is_time(event.at) and event.is_valid()):
        raise journal_error("invalid_payload", "invalid_event", event.event_type)


def _is_hex_id(value: object) -> bool:
    return type(value) is str and _HEX_ID.fullmatch(value) is not None


def _is_optional_id(value: object) -> bool:
    return value is None or _is_hex_id(value) or is_id(value)


def _is_valid_advanced(event: ScheduleAdvanced | OccurrenceDelivered) -> bool:
    if not (is_name(event.schedule_id) and is_seq(event.expected_revision)):
        return False
    if not (is_time(event.due_at) and is_time(event.next_at)):
        return False
    return event.due_at <= event.at and event.next_at > event.due_at


def _has_valid_state(event: ScheduleCheckpoint | NonstandardScheduleState) -> bool:
    if not (is_name(event.schedule_id) and is_schedule_definition(event.definition)):
        return False
    if not (is_u64(event.expected_revision) and is_seq(event.revision)):
        return False
    times = is_time(event.next_at) and is_time(event.registered_at)
    optional = is_optional_time(event.last_at) and is_optional_time(event.cancelled_at)
    return times and optional and event.expected_revision in (0, event.revision - 1)


def _has_valid_members(
    event: ScheduleState | NonstandardScheduleState, is_member: Callable[[object], bool]
) -> bool:
    members: tuple[Any, ...] = event.active_job_ids
    if type(members) is not tuple or type(event.membership_complete) is not bool:
        return False
    return all(map(is_member, members)) and all(a < b for a, b in pairwise(members))
