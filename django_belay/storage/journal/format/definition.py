"""Job definitions: the arguments and options that never change after a job is inserted."""

import struct
import sys
from dataclasses import dataclass
from typing import Final, TypeAlias

from .errors import journal_error
from .limits import INSERT_LIMITS, MAX_INSERT_ARGS_BYTES, STORED_LIMITS, ValueLimits
from .template import Template, map_header, text
from .validators import is_attempt, is_key, is_optional_time, is_timeout
from .value import Value, contains_bytes, decode_value_at, encode_value

RETRY_POLICY: Final[dict[str, Value]] = {
    "base_ms": 1000,
    "cap_ms": 60_000,
    "jitter_divisor": 4,
    "version": 1,
}
KEYS: Final = frozenset(
    {
        "args",
        "definition_version",
        "max_attempts",
        "queue_key",
        "retry_policy",
        "scheduled_at",
        "timeout_ms",
        "worker_key",
    }
)

_U32: Final = struct.Struct(">I")
_HEAD: Final = map_header(8) + text("args")
_ATTEMPTS: Final = Template(
    text("definition_version") + b"\x04" + (1).to_bytes(8) + text("max_attempts") + b"\x04",
    text("queue_key") + b"\x06",
    ends_with_number=False,
)
_POLICY: Final = text("retry_policy") + encode_value(RETRY_POLICY) + text("scheduled_at")
_TIMEOUT: Final = Template(text("timeout_ms") + b"\x04", text("worker_key") + b"\x06", ends_with_number=False)


# Treat instances as immutable. Freezing the class would slow down recovery, which creates millions.
@dataclass(slots=True)
class JobDefinition:
    """A validated job definition. Two definitions are equal if their ``encoded`` bytes are equal."""

    encoded: bytes
    max_attempts: int
    queue_key: str
    scheduled_at: int | None
    timeout_ms: int
    worker_key: str

    @property
    def args(self) -> dict[str, Value]:
        """The job's arguments. They are decoded on each access because most callers never need them."""
        value, _ = decode_value_at(self.encoded, len(_HEAD), STORED_LIMITS)
        assert isinstance(value, dict)
        return value


def define_job(
    *,
    worker_key: str,
    args: dict[str, Value],
    queue_key: str = "default",
    max_attempts: int = 10,
    timeout_ms: int = 30_000,
    scheduled_at: int | None = None,
    limits: ValueLimits = INSERT_LIMITS,
    max_args_bytes: int = MAX_INSERT_ARGS_BYTES,
) -> JobDefinition:
    """Validate and encode the definition of a new job.

    The default limits are stricter than those for reading, and are never applied to stored jobs.
    """
    args_bytes = len(encode_value(args, limits))
    if args_bytes > max_args_bytes:
        raise journal_error("resource_limit", "max_insert_args_bytes", args_bytes, max_args_bytes)
    value: dict[str, Value] = {
        "args": args,
        "definition_version": 1,
        "max_attempts": max_attempts,
        "queue_key": queue_key,
        "retry_policy": RETRY_POLICY,
        "scheduled_at": scheduled_at,
        "timeout_ms": timeout_ms,
        "worker_key": worker_key,
    }
    definition = parse_definition(value, encode_value(value, limits))
    if definition is None:
        raise journal_error("argument", "definition")
    return definition


def parse_definition(value: Value, encoded: bytes | None = None) -> JobDefinition | None:
    """Convert a decoded value to a job definition, or return None if it is invalid."""
    if type(value) is not dict or value.keys() != KEYS:
        return None
    args, attempts, queue = value["args"], value["max_attempts"], value["queue_key"]
    scheduled, timeout, worker = value["scheduled_at"], value["timeout_ms"], value["worker_key"]
    version = value["definition_version"]
    if not (type(args) is dict and not contains_bytes(args)):
        return None
    if not (type(version) is int and version == 1 and _is_policy(value["retry_policy"])):
        return None
    if not (is_attempt(attempts) and is_timeout(timeout) and is_optional_time(scheduled)):
        return None
    if not (is_key(queue) and is_key(worker)):
        return None
    return JobDefinition(
        encoded=encode_value(value, STORED_LIMITS) if encoded is None else encoded,
        max_attempts=attempts,
        queue_key=sys.intern(queue),
        scheduled_at=scheduled,
        timeout_ms=timeout,
        worker_key=sys.intern(worker),
    )


def match_definition(data: bytes, pos: int, end: int) -> JobDefinition | None:
    """Decode the job definition in ``data[pos:end]`` on the fast path.

    Return None if the full decoder is needed. The caller must enforce the node and byte limits.
    """
    args = pos + len(_HEAD)
    if args >= end or data[args] != 9 or not data.startswith(_HEAD, pos):
        return None
    offset = skip_args(data, args, 61)
    if offset < 0:
        return None
    options = data[offset:end]
    fields = _options_cache.get(options) or _match_options(options)
    if fields is None:
        return None
    return JobDefinition(data[pos:end], *fields)


# The bytes after the arguments are identical for unscheduled jobs of the same kind, so cache them.
_Options: TypeAlias = tuple[int, str, int | None, int, str]
_options_cache: Final[dict[bytes, _Options]] = {}
_MAX_CACHED_OPTIONS: Final = 1_000


def _match_options(options: bytes) -> _Options | None:
    """Decode the options that follow a job's arguments, or return None if the fast path does not apply."""
    attempts = _ATTEMPTS.match(options)
    if attempts is None:
        return None
    queue, offset = _match_key(options, _ATTEMPTS.size)
    if not options.startswith(_POLICY, offset):
        return None
    scheduled, offset = _match_optional(options, offset + len(_POLICY))
    timeout = _TIMEOUT.match(options, offset)
    if timeout is None:
        return None
    worker, end = _match_key(options, offset + _TIMEOUT.size)
    if end != len(options) or not queue or not worker:
        return None
    if not (is_attempt(attempts[0]) and is_timeout(timeout[0]) and is_optional_time(scheduled)):
        return None
    fields = (attempts[0], queue, scheduled, timeout[0], worker)
    if scheduled is None and len(_options_cache) < _MAX_CACHED_OPTIONS:
        _options_cache[options] = fields
    return fields


def skip_args(data: bytes, pos: int, depth: int) -> int:
    """Return the end offset of the encoded argument at ``pos``, or -1 if it needs the full decoder."""
    if depth == 0 or pos >= len(data):
        return -1
    tag = data[pos]
    if tag == 6:
        return _skip_text(data, pos)
    if tag == 4:
        return pos + 9
    if tag < 3:
        return pos + 1
    if tag == 9:
        return _skip_map(data, pos, depth - 1)
    if tag == 8:
        count = int.from_bytes(data[pos + 1 : pos + 5])
        offset = pos + 5
        if count > len(data) - offset:
            return -1
        for _ in range(count):
            offset = skip_args(data, offset, depth - 1)
            if offset < 0:
                return -1
        return offset
    if tag == 3 and len(data) > pos + 8 and data[pos + 1] >= 0x80:
        return pos + 9
    if tag == 5 and len(data) > pos + 8 and not (data[pos + 1] & 0x7F == 0x7F and data[pos + 2] >= 0xF0):
        return pos + 9
    return -1


def _skip_map(data: bytes, pos: int, depth: int) -> int:
    count = int.from_bytes(data[pos + 1 : pos + 5])
    offset = pos + 5
    size = len(data)
    if count and (depth == 0 or 6 * count > size - offset):
        return -1
    previous: bytes | None = None
    for _ in range(count):
        # Keys are checked inline because a function call per key would dominate the decoding time.
        start = offset + 5
        if start > size or data[offset] != 6:
            return -1
        end = start + _U32.unpack_from(data, offset + 1)[0]
        body = data[start:end]
        if end >= size or not (body.isascii() or _is_utf8(body)):
            return -1
        if previous is not None and body <= previous:
            return -1
        previous = body
        tag = data[end]
        if tag == 4:
            offset = end + 9
        elif tag == 6:
            offset = _skip_text(data, end)
        else:
            offset = skip_args(data, end, depth)
        if offset < 0:
            return -1
    return offset


def _skip_text(data: bytes, pos: int) -> int:
    start = pos + 5
    if start > len(data):
        return -1
    end = start + _U32.unpack_from(data, pos + 1)[0]
    body = data[start:end]
    return end if end <= len(data) and (body.isascii() or _is_utf8(body)) else -1


def _is_utf8(body: bytes) -> bool:
    try:
        body.decode()
    except UnicodeDecodeError:
        return False
    return True


def _match_key(data: bytes, pos: int) -> tuple[str, int]:
    start = pos + 4
    end = start + int.from_bytes(data[pos:start])
    body = data[start:end]
    if end > len(data) or not 1 <= len(body) <= 255 or b"\x00" in body:
        return "", pos
    try:
        return sys.intern(body.decode()), end
    except UnicodeDecodeError:
        return "", pos


def _match_optional(data: bytes, pos: int) -> tuple[int | None, int]:
    if data[pos : pos + 1] == b"\x04":
        return int.from_bytes(data[pos + 1 : pos + 9]), pos + 9
    if data[pos : pos + 1] == b"\x00":
        return None, pos + 1
    return -1, pos


def _is_policy(value: Value) -> bool:
    if type(value) is not dict or value.keys() != RETRY_POLICY.keys():
        return False
    return all(type(value[key]) is int and value[key] == expected for key, expected in RETRY_POLICY.items())
