"""Snapshot records (type 7, schema 1), each holding the full state of a core job in a base segment.

====== ===== =============================================
offset width field
====== ===== =============================================
0      16    job id
16     8     revision
24     8     cycle
32     1     1 when an execution token follows, else 0
33     8     execution token, only if present
...    ...   Value
====== ===== =============================================
"""

import struct
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, get_args

from .definition import JobDefinition, match_definition, parse_definition
from .errors import journal_error
from .event_v1 import check_supported, parse_diagnostic, serialize_diagnostic
from .limits import MAX_PAYLOAD_BYTES, MAX_TIME, READ_LIMITS, ValueLimits
from .template import Template, map_header, text
from .validators import is_id, is_optional_time, is_seq, is_time
from .value import Value, decode_value, encode_value

PREFIX: Final = struct.Struct(">16sQQB")
_U64: Final = struct.Struct(">Q")

JobState: TypeAlias = Literal[
    "scheduled", "available", "executing", "retryable", "completed", "cancelled", "discarded"
]
STATES: Final[tuple[JobState, ...]] = get_args(JobState)
TERMINAL: Final = frozenset({"completed", "cancelled", "discarded"})
# For each state, whether next_attempt, eligible_at, availability_order, execution and completed_at are set.
_FIELDS_BY_STATE: Final[dict[str, tuple[bool, bool, bool, bool, bool]]] = {
    "scheduled": (True, True, False, False, False),
    "retryable": (True, True, False, False, False),
    "available": (True, True, True, False, False),
    "executing": (True, False, False, True, False),
    "completed": (False, False, False, False, True),
    "cancelled": (False, False, False, False, False),
    "discarded": (False, False, False, False, False),
}


# Treat instances as immutable. The class is not frozen because every job event creates an instance,
# and freezing raises that cost from 0.7 to 2.6 microseconds. Callers rely on the order of the fields.
@dataclass(slots=True)
class CoreJob:
    """A core job (a job that needs no extension records). Timestamps are Unix time in milliseconds."""

    job_id: bytes
    revision: int
    cycle: int
    execution: int | None
    state: JobState
    attempt: int
    next_attempt: int | None
    definition: JobDefinition
    diagnostic: int | None
    eligible_at: int | None
    inserted_at: int
    attempted_at: int | None
    completed_at: int | None
    terminal_at: int | None
    availability_order: int | None

    def next_revision(self, state: JobState) -> CoreJob:
        """Return a copy in a new state, without the fields that only apply to the previous state."""
        return CoreJob(
            self.job_id, self.revision + 1, self.cycle, None, state, self.attempt, self.next_attempt,
            self.definition, self.diagnostic, None, self.inserted_at, self.attempted_at, None, None, None,
        )  # fmt: skip


#: The fields that follow the fixed prefix.
KEYS: Final = frozenset(CoreJob.__annotations__) - {"job_id", "revision", "cycle", "execution"}


def decode_snapshot(payload: bytes, limits: ValueLimits = READ_LIMITS) -> CoreJob:
    size = len(payload)
    if size > MAX_PAYLOAD_BYTES:
        raise journal_error("invalid_payload", "payload_too_large", size)
    if size < PREFIX.size:
        raise journal_error("invalid_payload", "invalid_snapshot", size)
    job_id, revision, cycle, present = PREFIX.unpack_from(payload)
    start = PREFIX.size
    execution: int | None = None
    if present > 1:
        raise journal_error("invalid_payload", "execution_token", present)
    if present:
        if size < start + _U64.size:
            raise journal_error("invalid_payload", "invalid_snapshot", size)
        (execution,) = _U64.unpack_from(payload, start)
        start += _U64.size
        if execution == 0:
            raise journal_error("invalid_payload", "execution_token", 0)
    if size <= limits.nodes and size <= limits.binary_bytes and limits.depth >= 64:
        if execution is None and (job := _match_completed(payload, start, job_id, revision, cycle)):
            return job
        try:
            return _match_fields(payload, start, job_id, revision, cycle, execution)
        except _NoMatch:
            pass
    value = decode_value(payload[start:], limits)
    if type(value) is not dict or value.keys() != KEYS:
        raise journal_error("invalid_payload", "snapshot_keys")
    return _from_map(value, job_id, revision, cycle, execution)


def encode_snapshot(job: CoreJob) -> bytes:
    check_job(job)
    prefix = PREFIX.pack(job.job_id, job.revision, job.cycle, job.execution is not None)
    token = b"" if job.execution is None else _U64.pack(job.execution)
    payload = b"".join(
        (
            prefix, token, _K_ATTEMPT, _U64.pack(job.attempt),
            _K_ATTEMPTED, _pack_optional(job.attempted_at), _K_ORDER, _pack_optional(job.availability_order),
            _K_COMPLETED, _pack_optional(job.completed_at), _K_DEFINITION, job.definition.encoded,
            _K_DIAGNOSTIC, encode_value(serialize_diagnostic(job.diagnostic)),
            _K_ELIGIBLE, _pack_optional(job.eligible_at), _K_INSERTED, _U64.pack(job.inserted_at),
            _K_NEXT, _pack_optional(job.next_attempt), _K_STATE, text(job.state),
            _K_TERMINAL, _pack_optional(job.terminal_at),
        )
    )  # fmt: skip
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise journal_error("invalid_payload", "payload_too_large", len(payload))
    return payload


def check_job(job: CoreJob) -> None:
    """Check that a job's fields are valid and consistent with its state."""
    if job.state not in STATES:
        raise _field_error("snapshot_state", state=job.state)
    if not is_id(job.job_id):
        raise journal_error("invalid_payload", "job_id")
    if type(job.definition) is not JobDefinition:
        raise journal_error("invalid_payload", "definition")
    _check_counters(job)
    _check_times(job)
    if not (job.availability_order is None or is_seq(job.availability_order)):
        raise _field_error("availability_order", order=job.availability_order)
    if not (job.execution is None or (is_seq(job.execution) and job.execution <= job.revision)):
        raise _field_error("execution_token", token=job.execution, revision=job.revision)
    if not (job.diagnostic is None or (type(job.diagnostic) is int and 1 <= job.diagnostic <= 7)):
        raise _field_error("diagnostic")
    _check_terminal(job)
    if not _fields_match_state(job):
        raise journal_error("invalid_payload", "state_fields", job.state)


def _field_error(code: str, **values: object) -> Exception:
    return journal_error(
        "invalid_payload", code, *(f"{name} is {value!a:.40}" for name, value in values.items())
    )


def _check_counters(job: CoreJob) -> None:
    if not (is_seq(job.revision) and is_seq(job.cycle) and job.cycle <= job.revision):
        raise _field_error("revision", revision=job.revision, cycle=job.cycle)
    max_attempts = job.definition.max_attempts
    if type(job.attempt) is not int or not 0 <= job.attempt <= max_attempts:
        raise _field_error("attempt", attempt=job.attempt, max_attempts=max_attempts)
    next_attempt = job.next_attempt
    if next_attempt is not None and (type(next_attempt) is not int or not 1 <= next_attempt <= max_attempts):
        raise _field_error("next_attempt", next_attempt=next_attempt, max_attempts=max_attempts)


def _check_times(job: CoreJob) -> None:
    if not (
        is_time(job.inserted_at)
        and is_optional_time(job.eligible_at)
        and is_optional_time(job.attempted_at)
        and is_optional_time(job.completed_at)
        and is_optional_time(job.terminal_at)
    ):
        raise journal_error("invalid_payload", "timestamp")


def _check_terminal(job: CoreJob) -> None:
    if job.state == "completed":
        is_valid = job.terminal_at is not None and job.terminal_at == job.completed_at
    elif job.state in TERMINAL:
        is_valid = job.terminal_at is not None and job.completed_at is None
    else:
        is_valid = job.terminal_at is None
    if not is_valid:
        raise _field_error("terminal_at", terminal_at=job.terminal_at, state=job.state)


def _fields_match_state(job: CoreJob) -> bool:
    present = (
        job.next_attempt is not None,
        job.eligible_at is not None,
        job.availability_order is not None,
        job.execution is not None,
        job.completed_at is not None,
    )
    if present != _FIELDS_BY_STATE[job.state]:
        return False
    tried = job.attempt > 0 and job.attempted_at is not None
    untried = job.attempt == 0 and job.attempted_at is None
    if job.state == "scheduled":
        first = job.revision == 1 and job.cycle == 1 and job.next_attempt == 1
        return first and untried and job.diagnostic is None
    if job.state == "available":
        return tried or (untried and job.next_attempt == 1)
    if job.state == "executing":
        return tried and job.execution == job.revision and job.next_attempt == job.attempt
    if job.state in ("retryable", "discarded"):
        return tried and job.diagnostic is not None
    return tried or job.state == "cancelled"


def _from_map(
    value: dict[str, Value], job_id: bytes, revision: int, cycle: int, execution: int | None
) -> CoreJob:
    state = value["state"]
    if type(state) is not str or state not in STATES:
        raise _field_error("snapshot_state", state=state)
    if not is_id(job_id):
        raise journal_error("invalid_payload", "job_id")
    check_supported(value)
    definition = parse_definition(value["definition"])
    if definition is None:
        raise journal_error("invalid_payload", "definition")
    fields = {key: value[key] for key in KEYS - {"definition", "diagnostic", "state"}}
    job = CoreJob(
        job_id=job_id, revision=revision, cycle=cycle, execution=execution, definition=definition,
        diagnostic=parse_diagnostic(value["diagnostic"]), state=state,
        **fields,  # type: ignore[arg-type]  # Validated by check_job().
    )  # fmt: skip
    check_job(job)
    return job


_K_ATTEMPT: Final = map_header(11) + text("attempt") + b"\x04"
_K_ATTEMPTED: Final = text("attempted_at")
_K_ORDER: Final = text("availability_order")
_K_COMPLETED: Final = text("completed_at")
_K_DEFINITION: Final = text("definition")
_K_DIAGNOSTIC: Final = text("diagnostic")
_K_ELIGIBLE: Final = text("eligible_at")
_K_INSERTED: Final = text("inserted_at") + b"\x04"
_K_NEXT: Final = text("next_attempt")
_K_TERMINAL: Final = text("terminal_at")
_K_STATE: Final = text("state")
_COMPLETED_HEAD: Final = Template(
    _K_ATTEMPT,
    _K_ATTEMPTED + b"\x04",
    _K_ORDER + b"\x00" + _K_COMPLETED + b"\x04",
    _K_DEFINITION,
    ends_with_number=False,
)
_COMPLETED_TAIL: Final = Template(
    _K_DIAGNOSTIC + b"\x00" + _K_ELIGIBLE + b"\x00" + _K_INSERTED,
    _K_NEXT + b"\x00" + _K_STATE + text("completed") + _K_TERMINAL + b"\x04",
)
_DIAGNOSTICS: Final = {
    encode_value(serialize_diagnostic(code)): code for code in (None, *range(1, 8))
}  # fmt: skip
_STATE_BY_BYTES: Final[dict[bytes, JobState]] = {text(state): state for state in STATES}


def _pack_optional(number: int | None) -> bytes:
    return b"\x00" if number is None else b"\x04" + _U64.pack(number)


class _NoMatch(Exception):
    """Raised when a payload does not match the fast path and needs the full decoder."""


def _match_completed(payload: bytes, start: int, job_id: bytes, revision: int, cycle: int) -> CoreJob | None:
    """Decode the most common snapshot, a job that succeeded on its first attempt, or return None."""
    head = _COMPLETED_HEAD.match(payload, start)
    end = len(payload) - _COMPLETED_TAIL.size
    offset = start + _COMPLETED_HEAD.size
    tail = _COMPLETED_TAIL.match(payload, end) if head is not None and end > offset else None
    definition = None if tail is None else match_definition(payload, offset, end)
    if head is None or tail is None or definition is None:
        return None
    (attempt, attempted, completed), (inserted, terminal) = head, tail
    if not (1 <= cycle <= revision and 1 <= attempt <= definition.max_attempts and is_id(job_id)):
        return None
    if terminal != completed or max(attempted, completed, inserted) > MAX_TIME:
        return None
    return CoreJob(
        job_id, revision, cycle, None, "completed", attempt, None, definition, None, None, inserted,
        attempted, completed, terminal, None,
    )  # fmt: skip


def _match_fields(
    payload: bytes, start: int, job_id: bytes, revision: int, cycle: int, execution: int | None
) -> CoreJob:
    """Decode and validate a job on the fast path. Raise ``_NoMatch`` if the full decoder is needed."""
    attempt, offset = _match_number(payload, start, _K_ATTEMPT[:-1])
    attempted, offset = _match_number(payload, offset, _K_ATTEMPTED)
    order, offset = _match_number(payload, offset, _K_ORDER)
    completed, offset = _match_number(payload, offset, _K_COMPLETED)
    if not payload.startswith(_K_DEFINITION, offset):
        raise _NoMatch
    # The last match is the real key. It contains NUL bytes, so it cannot occur in a queue or worker
    # name, and no later field contains it.
    end = payload.rfind(_K_DIAGNOSTIC)
    definition = match_definition(payload, offset + len(_K_DEFINITION), end)
    if definition is None:
        raise _NoMatch
    diagnostic, offset = _match_diagnostic(payload, end)
    eligible, offset = _match_number(payload, offset, _K_ELIGIBLE)
    inserted, offset = _match_number(payload, offset, _K_INSERTED[:-1])
    next_attempt, offset = _match_number(payload, offset, _K_NEXT)
    state, offset = _match_state(payload, offset)
    terminal, offset = _match_number(payload, offset, _K_TERMINAL)
    if offset != len(payload) or attempt is None or inserted is None:
        raise _NoMatch
    job = CoreJob(
        job_id, revision, cycle, execution, state, attempt, next_attempt, definition, diagnostic, eligible,
        inserted, attempted, completed, terminal, order,
    )  # fmt: skip
    check_job(job)
    return job


def _match_number(payload: bytes, pos: int, key: bytes) -> tuple[int | None, int]:
    if not payload.startswith(key, pos):
        raise _NoMatch
    offset = pos + len(key)
    tag = payload[offset : offset + 1]
    if tag == b"\x00":
        return None, offset + 1
    if tag != b"\x04" or len(payload) < offset + 9:
        raise _NoMatch
    (number,) = _U64.unpack_from(payload, offset + 1)
    if number > MAX_TIME:
        raise _NoMatch
    return number, offset + 9


def _match_diagnostic(payload: bytes, pos: int) -> tuple[int | None, int]:
    offset = pos + len(_K_DIAGNOSTIC)
    size = 1 if payload[offset : offset + 1] == b"\x00" else 44
    body = payload[offset : offset + size]
    if body not in _DIAGNOSTICS:
        raise _NoMatch
    return _DIAGNOSTICS[body], offset + size


def _match_state(payload: bytes, pos: int) -> tuple[JobState, int]:
    if not payload.startswith(_K_STATE, pos):
        raise _NoMatch
    offset = pos + len(_K_STATE)
    end = offset + 5 + int.from_bytes(payload[offset + 1 : offset + 5])
    state = _STATE_BY_BYTES.get(payload[offset:end])
    if state is None:
        raise _NoMatch
    return state, end
