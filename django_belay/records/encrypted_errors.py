"""Encrypt the texts of an encrypted job's errors, which may quote its arguments.

An error entry keeps its class, its location and its other fields, so failures are still grouped and counted. For example::

    {"error": "(encrypted)", "type": "django.db.utils.IntegrityError", "attempt": 1, ..., "$enc": "<base64>"}

``$enc`` has the format of an input (§3), and holds the fields that were replaced or removed.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from django_belay.contract.encryption import ENCRYPTED_MARKER, UNKNOWN_KEY, Key, decrypt_if_needed, encrypt
from django_belay.contract.error_entry import find_named_jobs, job_error, list_entries, storable_entry
from django_belay.contract.job import JSON
from django_belay.contract.json_value import dumps
from django_belay.contract.state import State
from django_belay.exceptions import BelayError, JobError

PLACEHOLDER: Final = "(encrypted)"
_TEXTS: Final = ("error", "detail", "traceback")
#: The engine's own errors, which it reads again.
_CODES: Final = ("lease_expired", "budget_exceeded")


def encrypt_entry(entry: Mapping[str, JSON], keys: Sequence[Key]) -> dict[str, JSON]:
    """Return an error entry with its texts encrypted. If no key is available, it has the reason instead."""
    if entry.get("error") in _CODES and "type" not in entry:
        return dict(entry)
    texts = storable_entry({name: entry[name] for name in _TEXTS if name in entry})
    others = {name: value for name, value in entry.items() if name not in _TEXTS}
    # Whoever has the input's key may be unable to read what this worker encrypts.
    shown = f"The input {UNKNOWN_KEY}" if str(entry.get("error")).endswith(UNKNOWN_KEY) else PLACEHOLDER
    try:
        return {**others, "error": shown, **encrypt(dumps(texts), keys)}
    except BelayError as error:
        return {**others, "error": f"{error} The error's own message is not stored."}


def decrypt_errors(errors: JSON, keys: Sequence[Key]) -> JSON:
    """Return a list of error entries with the texts that these keys can decrypt. Those entries keep ``$enc``."""
    return [_decrypt_entry(entry, keys) for entry in errors] if isinstance(errors, list) else errors


def _decrypt_entry(entry: JSON, keys: Sequence[Key]) -> JSON:
    with suppress(BelayError, TypeError):
        return {**entry, **_read_fields(entry, keys)}
    return entry


def read_job_error(
    job_id: int,
    kind: str,
    state: State,
    errors: JSON,
    keys: Sequence[Key],
    *,
    attempt: int,
    max_attempts: int,
) -> JobError:
    """Like ``job_error()``, with decrypted ``errors``. The message stays without them, because it is logged and stored."""
    error = job_error(job_id, kind, state, errors, attempt=attempt, max_attempts=max_attempts)
    error.errors = list_entries(decrypt_errors(errors, keys))
    return error


def protect_exception(data: dict[str, JSON], keys: Sequence[Key], *, is_secret: bool) -> dict[str, JSON]:
    """Return what to store for an encoded exception. It is also secret if it holds another job's decrypted errors.

    Its classes and the IDs of the jobs that it names stay plain, because erasing one of those jobs needs them.
    """
    text = dumps(data)
    if not is_secret and rb"\"%s\"" % ENCRYPTED_MARKER.encode() not in text:
        return data
    jobs = find_named_jobs(text.decode())
    plain = {"type": data["type"], "message": PLACEHOLDER, "classes": data["classes"]}
    return plain | ({"jobs": jobs} if jobs else {}) | encrypt(text, keys)


def read_exception(stored: dict[str, JSON], keys: Sequence[Key]) -> dict[str, JSON]:
    """Reverse ``protect_exception()``. See ``decrypt()`` for errors."""
    return _read_fields(stored, keys) or stored


def _read_fields(stored: Mapping[str, JSON], keys: Sequence[Key]) -> dict[str, JSON]:
    if ENCRYPTED_MARKER not in stored:
        return {}
    fields: dict[str, JSON] = decrypt_if_needed({ENCRYPTED_MARKER: stored[ENCRYPTED_MARKER]}, keys)
    return fields
