"""Encrypt the data of a job whose input is encrypted: its step values, result, events, messages and signals.

``{"$encrypted": "<base64>"}`` takes the place of a value. A step's record keeps its *outline*, which says what the job
has called and in which order, so that forks, retries, sweeps and the journal's owner need no key::

    {"$call": {"v": 3, "name": "charge#1", "at": "#1", "args": {}, "$encrypted": "..."}, "value": {"$encrypted": "..."}}

The hashes in a record are encrypted with it, so they confirm no guess and don't depend on the key. A record's name is
not, and must therefore never contain one. Anything without the marker is read as it is.
"""

import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from django_belay.contract import envelope
from django_belay.contract.encryption import (
    DATA_MARKER,
    Key,
    decrypt_data,
    encrypt_data,
    is_encrypted_data,
)
from django_belay.contract.job import JSON, Step
from django_belay.contract.names import is_reserved
from django_belay.exceptions import BelayError, StepTooLarge
from django_belay.records.reserved import (
    AGAIN,
    ANSWER,
    AWAIT,
    CALL_KEY,
    CALLED,
    DATA,
    EFFECTS,
    HEADER_MARKER,
    INBOX_SCOPE,
    MESSAGE_SIGNAL,
    RECEIPT_SCOPE,
    REQUEST,
    SPAWN_INPUT,
    UNDO,
)

type _Path = tuple[str | int, ...]

#: The fields of a header that hold neither data nor hashes. Any other is encrypted.
_OUTLINE: Final = frozenset(
    {"ms", "v", "rules", "in", "name", "at", "with", "keyed", "after", "place", "schema"}
)
_WHOLE: Final[list[_Path]] = [()]
#: Where reserved steps have data or hashes. Exceptions and the arguments of compensations are encrypted by their writers.
_SECRETS: Final[dict[str, list[_Path]]] = {
    f"{AWAIT}{MESSAGE_SIGNAL}:": [("payload", "payload")],
    AWAIT: [("payload",)],
    ANSWER: [("comment",), ("data",)],
    REQUEST: [("prompt",), ("initial",)],
    CALLED: [("input",)],
    SPAWN_INPUT: [("input",)],
    CALL_KEY: [("key", 3)],  # The digest of a KeyRecord.
    UNDO: [("key", 3)],
    DATA: _WHOLE,
    EFFECTS: _WHOLE,
}
#: Longer data is compressed, because Base64 adds a third and a stored value has a limited size.
_MAX_UNCOMPRESSED: Final = 512 * 1024
_ZLIB_START: Final = b"x"  # JSON never starts with it.
_QUOTED_MARKER: Final = f'"{DATA_MARKER}"'.encode()


def encrypt_value(value: JSON, keys: Sequence[Key]) -> dict[str, str]:
    return _encrypt(envelope.encode(value), keys)


def decrypt_value(stored: JSON, keys: Sequence[Key]) -> JSON:
    """Return a value, decrypted if it is encrypted. See ``decrypt()`` for errors."""
    return envelope.decode(_decrypt(stored, keys)) if is_encrypted_data(stored) else stored


def reveal_value(stored: JSON, keys: Sequence[Key]) -> JSON:
    """Like ``decrypt_value()``, for a display. A value stays encrypted if its key is unavailable."""
    with suppress(BelayError):
        return decrypt_value(stored, keys)
    return stored


def reveal_payload(scope: str | None, stored: JSON, keys: Sequence[Key]) -> JSON:
    """Like ``reveal_value()``, for an event or for a signal in a scope, which may hold a message or its reply."""
    field = {INBOX_SCOPE: "payload", RECEIPT_SCOPE: "reply"}.get(scope or "")
    return _convert_part(stored, (field,) if field else (), partial(reveal_value, keys=keys))


def encrypt_result(data: bytes, keys: Sequence[Key]) -> bytes:
    return envelope.encode(_encrypt(data, keys))


def read_result(stored: bytes | None, keys: Sequence[Key]) -> JSON:
    """Decode a job's result, and decrypt it if it is encrypted."""
    return decrypt_value(envelope.decode(stored), keys)


def reveal_result(stored: bytes | memoryview | None, keys: Sequence[Key]) -> JSON:
    """Like ``read_result()``, for a display. It never raises."""
    return reveal_value(envelope.decode_or_opaque(stored), keys)


def encrypt_step(name: str, data: bytes, keys: Sequence[Key]) -> bytes:
    """Return what to store for a step's encoded value, or raise ``StepTooLarge``."""
    record = envelope.decode(data)
    header = _find_header(record)
    if header and (secrets := {key: item for key, item in header.items() if key not in _OUTLINE and item}):
        outline = {key: item for key, item in header.items() if key not in secrets}
        outline |= {"args": {}} if "args" in header else {}  # They tell a step from a task.
        record[HEADER_MARKER] = outline | encrypt_value(secrets, keys)
    stored = envelope.encode(_convert(name, record, partial(encrypt_value, keys=keys)))
    if len(stored) > envelope.MAX_STEP_BYTES:
        raise StepTooLarge(
            f"The value of step {name!r} is {len(stored):,} bytes when encrypted; the limit is "
            f"{envelope.MAX_STEP_BYTES:,}. Store the data elsewhere and return a reference to it."
        )
    return stored


def decrypt_step(name: str, stored: bytes | None, keys: Sequence[Key]) -> bytes | None:
    """Reverse ``encrypt_step()``. See ``decrypt()`` for errors."""
    if not (stored and stored.startswith(b"{") and _QUOTED_MARKER in stored):
        return stored
    record = envelope.decode(stored)
    header = _find_header(record)
    if header and DATA_MARKER in header:
        header |= decrypt_value({DATA_MARKER: header.pop(DATA_MARKER)}, keys)
    return envelope.encode(_convert(name, record, partial(decrypt_value, keys=keys)))


def decrypt_steps(steps: Iterable[Step], keys: Sequence[Key]) -> list[Step]:
    return [replace(step, value=decrypt_step(step.name, step.value, keys)) for step in steps]


def reveal_step(name: str, stored: bytes | memoryview | None, keys: Sequence[Key]) -> bytes | None:
    """Like ``decrypt_step()``, for a display. A record stays encrypted if its key is unavailable."""
    data = None if stored is None else bytes(stored)
    with suppress(BelayError):
        return decrypt_step(name, data, keys)
    return data


def _find_header(record: JSON) -> dict[str, JSON] | None:
    is_wrapped = isinstance(record, dict) and list(record) == [HEADER_MARKER, "value"]
    return record[HEADER_MARKER] if is_wrapped and isinstance(record[HEADER_MARKER], dict) else None


def _convert(name: str, record: JSON, function: Callable[[JSON], JSON]) -> JSON:
    """Apply a function to each part of a record's value that is secret."""
    name = name.split(":", 2)[2] if name.startswith(AGAIN) else name
    known = (paths for prefix, paths in _SECRETS.items() if name.startswith(prefix))
    start = () if _find_header(record) is None else ("value",)
    for path in next(known, []) if is_reserved(name) else _WHOLE:
        record = _convert_part(record, (*start, *path), function)
    return record


def _convert_part(value: JSON, path: _Path, function: Callable[[JSON], JSON]) -> JSON:
    if not path:
        return function(value)
    try:
        part = value[path[0]]
    except LookupError, TypeError:
        return value
    value[path[0]] = _convert_part(part, path[1:], function)
    return value


def _encrypt(data: bytes, keys: Sequence[Key]) -> dict[str, str]:
    return encrypt_data(zlib.compress(data) if len(data) > _MAX_UNCOMPRESSED else data, keys)


def _decrypt(stored: JSON, keys: Sequence[Key]) -> bytes:
    data = decrypt_data(stored, keys)
    return zlib.decompress(data) if data.startswith(_ZLIB_START) else data
