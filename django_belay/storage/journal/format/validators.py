"""Validators for individual record fields. Booleans and floats never count as integers."""

from typing import Final, TypeGuard

from .limits import MAX_ATTEMPTS, MAX_KEY_BYTES, MAX_NAME_BYTES, MAX_TIME, MAX_TIMEOUT_MS, MAX_U64

ID_BYTES: Final = 16
ZERO_ID: Final = bytes(ID_BYTES)


def is_u64(value: object) -> TypeGuard[int]:
    """Return whether the value is an unsigned 64-bit integer."""
    return type(value) is int and 0 <= value <= MAX_U64


def is_seq(value: object) -> TypeGuard[int]:
    """Return whether the value is a valid sequence number, revision, token or availability order."""
    return type(value) is int and 1 <= value <= MAX_U64


def is_time(value: object) -> TypeGuard[int]:
    """Return whether the value is a valid timestamp in milliseconds since the Unix epoch."""
    return type(value) is int and 0 <= value <= MAX_TIME


def is_optional_time(value: object) -> TypeGuard[int | None]:
    return value is None or is_time(value)


def is_attempt(value: object) -> TypeGuard[int]:
    return type(value) is int and 1 <= value <= MAX_ATTEMPTS


def is_timeout(value: object) -> TypeGuard[int]:
    """Return whether the value is a timeout in milliseconds, from 1 ms to one day."""
    return type(value) is int and 1 <= value <= MAX_TIMEOUT_MS


def is_id(value: object) -> TypeGuard[bytes]:
    """Return whether the value is a nonzero 16-byte ID."""
    return type(value) is bytes and len(value) == ID_BYTES and value != ZERO_ID


def is_key(value: object) -> TypeGuard[str]:
    """Return whether the value is a string of 1 to 255 UTF-8 bytes without NUL characters."""
    return _is_text(value, MAX_KEY_BYTES)


def is_name(value: object) -> TypeGuard[str]:
    """Return whether the value is a string of 1 to 128 UTF-8 bytes without NUL characters."""
    return _is_text(value, MAX_NAME_BYTES)


def _is_text(value: object, max_bytes: int) -> bool:
    if type(value) is not str or not value or "\x00" in value:
        return False
    if value.isascii():
        return len(value) <= max_bytes
    try:
        return len(value.encode()) <= max_bytes
    except UnicodeEncodeError:
        return False
