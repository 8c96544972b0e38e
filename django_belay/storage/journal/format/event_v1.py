"""Event v1: the six job lifecycle events (record types 1 to 6, schema 1).

An event is encoded either on its own or inside a mutation record. Only mutation records include
``availability_order``.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final, TypeAlias, get_args

from .definition import JobDefinition, parse_definition
from .errors import journal_error
from .limits import READ_LIMITS, ValueLimits
from .validators import is_attempt, is_id, is_seq, is_time
from .value import Value, decode_value

COMPLETED: Final = 0
RETRYABLE: Final = 1
DISCARDED: Final = 2
SUCCESS: Final = 0
FAILURE: Final = 1
TIMEOUT: Final = 2
INTERRUPTED: Final = 3
MAX_OUTCOME: Final = 3
MAX_DIAGNOSTIC: Final = 7
# The highest value of each version number and enumeration in Tay 1.8, by its path in a record.
_HIGHEST: Final = {
    ("definition", "definition_version"): 1,
    ("definition", "retry_policy", "version"): 1,
    ("outcome",): MAX_OUTCOME,
    ("diagnostic", "version"): 1,
    ("diagnostic", "code"): MAX_DIAGNOSTIC,
}
_CODES_BY_OUTCOME: Final = {
    SUCCESS: frozenset({None}),
    FAILURE: frozenset({1, 2, 3, 4, 6}),
    TIMEOUT: frozenset({5}),
    INTERRUPTED: frozenset({7}),
}
_DISPOSITIONS_BY_OUTCOME: Final = {
    SUCCESS: (COMPLETED,),
    FAILURE: (RETRYABLE, DISCARDED),
    TIMEOUT: (RETRYABLE, DISCARDED),
    INTERRUPTED: (RETRYABLE,),
}


# Treat instances as immutable. Freezing the class would slow down recovery, which creates millions.
@dataclass(slots=True, kw_only=True)
class Inserted:
    """The event recorded when a job is created."""

    kind: ClassVar[int] = 1
    job_id: bytes
    expected_revision: int = 0
    at: int
    definition: JobDefinition
    eligible_at: int
    availability_order: int | None = None

    def is_valid(self) -> bool:
        if type(self.definition) is not JobDefinition or not is_time(self.eligible_at):
            return False
        scheduled = self.definition.scheduled_at
        return self.eligible_at == (self.at if scheduled is None else scheduled)


@dataclass(frozen=True, slots=True, kw_only=True)
class Available:
    """The event recorded when a waiting job becomes due."""

    kind: ClassVar[int] = 2
    job_id: bytes
    expected_revision: int
    at: int
    due_at: int
    availability_order: int | None = None

    def is_valid(self) -> bool:
        return is_time(self.due_at) and self.due_at <= self.at


# Every attempt creates a Started and a Finished, which frozen=True and keyword arguments would slow down.
# Callers rely on the order of the fields.
@dataclass(slots=True)
class Started:
    """The event recorded when an attempt starts. The job's new revision becomes its execution token."""

    kind: ClassVar[int] = 3
    job_id: bytes
    expected_revision: int
    at: int
    attempt: int
    cycle_token: int

    def is_valid(self) -> bool:
        return is_attempt(self.attempt) and is_seq(self.cycle_token)


@dataclass(slots=True)
class Finished:
    """The event recorded when an attempt finishes. ``diagnostic`` is a failure code from 1 to 7, or None."""

    kind: ClassVar[int] = 4
    job_id: bytes
    expected_revision: int
    at: int
    diagnostic: int | None
    disposition: int
    execution_token: int
    next_attempt: int | None
    next_due_at: int | None
    outcome: int

    def is_valid(self) -> bool:
        outcome, disposition = self.outcome, self.disposition
        if type(outcome) is not int or outcome not in _CODES_BY_OUTCOME or type(disposition) is not int:
            return False
        if self.diagnostic not in _CODES_BY_OUTCOME[outcome]:
            return False
        if disposition not in _DISPOSITIONS_BY_OUTCOME[outcome] or not is_seq(self.execution_token):
            return False
        if disposition == RETRYABLE:
            return is_attempt(self.next_attempt) and is_time(self.next_due_at)
        return self.next_attempt is None and self.next_due_at is None


@dataclass(frozen=True, slots=True, kw_only=True)
class Cancelled:
    """The event recorded when a job is cancelled. ``execution_token`` is None unless the job is running."""

    kind: ClassVar[int] = 5
    job_id: bytes
    expected_revision: int
    at: int
    execution_token: int | None

    def is_valid(self) -> bool:
        return self.execution_token is None or is_seq(self.execution_token)


@dataclass(frozen=True, slots=True, kw_only=True)
class Retried:
    """The event recorded for a manual retry. Mode 0 skips the backoff and mode 1 reopens a discarded job."""

    kind: ClassVar[int] = 6
    job_id: bytes
    expected_revision: int
    at: int
    mode: int
    new_due_at: int
    availability_order: int | None = None

    def is_valid(self) -> bool:
        is_due_now = type(self.new_due_at) is int and self.new_due_at == self.at
        return type(self.mode) is int and self.mode in (0, 1) and is_due_now


JobEvent: TypeAlias = Inserted | Available | Started | Finished | Cancelled | Retried

COMMON_KEYS: Final = frozenset({"at", "expected_revision", "job_id"})
CLASSES: Final[dict[int, Callable[..., JobEvent]]] = {cls.kind: cls for cls in get_args(JobEvent)}
BODY_KEYS: Final[dict[int, frozenset[str]]] = {
    cls.kind: frozenset(cls.__annotations__) - COMMON_KEYS - {"kind", "availability_order"}
    for cls in get_args(JobEvent)
}


def decode_event_v1(
    event_type: int, schema: int, payload: bytes | memoryview, limits: ValueLimits = READ_LIMITS
) -> JobEvent:
    """Decode an Event v1 payload that is not wrapped in a mutation record."""
    if event_type not in CLASSES:
        raise journal_error("unsupported_semantics", "unknown_event_type", event_type)
    if schema != 1:
        raise journal_error("unsupported_semantics", "unsupported_payload_schema", event_type, schema)
    value = decode_value(payload, limits)
    if type(value) is not dict or value.keys() != COMMON_KEYS | BODY_KEYS[event_type]:
        raise journal_error("invalid_payload", "invalid_event")
    return event_from_fields(event_type, value)


def event_from_fields(event_type: int, fields: Mapping[str, Value], order: Value = None) -> JobEvent:
    """Build and validate a job event. The caller must have checked the keys of ``fields``."""
    check_supported(fields, "invalid_event")
    arguments: dict[str, Any] = dict(fields)
    if event_type == 1:
        arguments["definition"] = parse_definition(fields["definition"])
    if event_type == 4:
        arguments["diagnostic"] = parse_diagnostic(fields["diagnostic"])
    if event_type in (1, 2, 6):
        arguments["availability_order"] = order
    event = CLASSES[event_type](**arguments)
    check_event(event)
    return event


def check_supported(fields: Mapping[str, Value], code: str | None = None) -> None:
    """Raise UnsupportedFormat if a job event or snapshot has a value that a later format defines.

    Tay 2.1 adds such values without changing the record's type or schema. Such a record must not be
    treated as corrupt and salvaged away.

    Args:
        code: The error code. It defaults to the name of the field.
    """
    for path, highest in _HIGHEST.items():
        value = fields.get(path[0])
        for key in path[1:]:
            value = value.get(key) if type(value) is dict else None
        if type(value) is int and value > highest:
            raise journal_error("unsupported_semantics", code or path[0], f"{'.'.join(path)} is {value}")


def get_body_fields(event: JobEvent) -> dict[str, Value]:
    """Return the payload fields specific to the event's type, except ``availability_order``."""
    fields: dict[str, Value] = {key: getattr(event, key) for key in BODY_KEYS[event.kind]}
    if type(event) is Inserted:
        fields["definition"] = decode_value(event.definition.encoded)
    if type(event) is Finished:
        fields["diagnostic"] = serialize_diagnostic(event.diagnostic)
    return fields


def serialize_diagnostic(code: int | None) -> Value:
    """Convert a diagnostic code to its stored form."""
    return None if code is None else {"code": code, "version": 1}


def parse_diagnostic(value: Value) -> int | None:
    """Return the code in a stored diagnostic, None if there is no diagnostic, or -1 if it is invalid."""
    if value is None:
        return None
    if type(value) is not dict or value.keys() != {"code", "version"}:
        return -1
    code, version = value["code"], value["version"]
    if type(code) is not int or not 1 <= code <= 7 or type(version) is not int or version != 1:
        return -1
    return code


def check_event(event: JobEvent) -> None:
    """Validate a job event's fields without reference to other records."""
    expected = event.expected_revision
    common = is_id(event.job_id) and is_time(event.at)
    revision = (type(expected) is int and expected == 0) if event.kind == 1 else is_seq(expected)
    if not (common and revision and event.is_valid()):
        raise journal_error("invalid_payload", "invalid_event", event.kind)
