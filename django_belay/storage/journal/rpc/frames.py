"""RPC message framing. A frame is a 32-bit big-endian length followed by a JSON body."""

import struct
from typing import Any, Final

import orjson

from django_belay.exceptions import StorageError

#: The maximum sizes of a request and a response.
REQUEST_BYTES: Final = 16 * 2**20
RESPONSE_BYTES: Final = 64 * 2**20
#: The maximum number of values in a frame. orjson limits the depth (1,024 to decode, 254 to encode).
MAX_VALUES: Final = 4_000_000

_LENGTH: Final = struct.Struct(">I")
_OPTIONS: Final = orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_PASSTHROUGH_DATETIME
_VALUE_DELIMITERS: Final = (b",", b"[", b"{")
_SEND_LESS: Final = "Use smaller batches, or store large data elsewhere and pass a reference to it."


class BadFrame(ValueError):
    """A received frame is malformed or too large."""


class TooMuch(StorageError):
    """A message is too large for one frame and was not sent."""


def encode_frame(content: object, *, limit: int, subject: str = "A journal message") -> bytes:
    """Encode ``content`` as a frame. Error messages call it ``subject``.

    Raises:
        StorageError: The content isn't JSON-serializable.
        TooMuch: The content exceeds ``limit`` bytes or :data:`MAX_VALUES` values.
    """
    try:
        body = orjson.dumps(content, option=_OPTIONS)
    except TypeError as error:
        raise StorageError(f"{subject} cannot be encoded as JSON: {error}. Correct the value.") from None
    if len(body) > limit:
        raise TooMuch(f"{subject} is {len(body):,} bytes, but the limit is {limit:,}. {_SEND_LESS}")
    if _has_too_many_values(body):
        raise TooMuch(f"{subject} has more than {MAX_VALUES:,} values. {_SEND_LESS}")
    return _LENGTH.pack(len(body)) + body


class FrameReader:
    """Splits a byte stream into frames of at most ``limit`` bytes, buffering incomplete frames."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._buffer = bytearray()

    @property
    def is_empty(self) -> bool:
        return not self._buffer

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next(self) -> Any:
        """Return the content of the next frame, or ``None`` if the frame is incomplete.

        Raises:
            BadFrame: The frame is too large, or its body is invalid JSON or ``null``.
        """
        buffer = self._buffer
        if len(buffer) < _LENGTH.size:
            return None
        (length,) = _LENGTH.unpack_from(buffer)
        if not 0 < length <= self._limit:
            raise BadFrame(f"the frame length must be between 1 and {self._limit:,} bytes, got {length:,}")
        end = _LENGTH.size + length
        if len(buffer) < end:
            return None
        with memoryview(buffer) as view:
            content = _decode(view[_LENGTH.size : end])
        del buffer[:end]
        return content


def _has_too_many_values(body: bytes) -> bool:
    return (
        len(body) > MAX_VALUES and sum(body.count(delimiter) for delimiter in _VALUE_DELIMITERS) > MAX_VALUES
    )


def _decode(body: memoryview) -> Any:
    if len(body) > MAX_VALUES and _has_too_many_values(bytes(body)):
        raise BadFrame(f"the frame has more than {MAX_VALUES:,} values")
    try:
        content = orjson.loads(body)
    except ValueError as error:
        raise BadFrame(f"the frame is not valid JSON: {error}") from None
    if content is None:
        raise BadFrame("the frame's content must not be null")
    return content
