"""Encrypt job inputs with AES-256-GCM, in the format shared by all Belay SDKs (§3).

An encrypted input is stored as ``{"$enc": base64(12-byte IV + 16-byte tag + ciphertext)}``, with
``belay.input.v1`` as the associated data. For a partitioned queue, the object also has the digest of one argument,
which readers ignore. The job's other data, which only this SDK encrypts, has the marker ``$encrypted`` and its own
associated data. Errors must never include a key or plaintext.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from django_belay.contract.json_value import loads
from django_belay.exceptions import ConfigurationError, InvalidInput, KeyUnavailable

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

#: A 32-byte key, or a callable that returns the key, for example from a key management service.
Key = bytes | Callable[[], bytes]

ENCRYPTED_MARKER: Final = "$enc"
DATA_MARKER: Final = "$encrypted"
UNKNOWN_KEY: Final = (
    "cannot be decrypted with any key in ENCRYPTION_KEYS. Either the data was altered, or the key "
    "that encrypted it must be added to the setting."
)
DIGEST_PREFIX: Final = "$hmac:"
_AAD: Final = b"belay.input.v1"
_DATA_AAD: Final = b"django_belay.data.v1"
_KEY_BYTES: Final = 32
_IV_BYTES: Final = 12
_TAG_BYTES: Final = 16


def is_encrypted(input: Any) -> bool:
    """Return whether a stored job input is encrypted."""
    if type(input) is dict and ENCRYPTED_MARKER not in input:  # isinstance() is slow for an abstract class.
        return False
    if not (isinstance(input, Mapping) and isinstance(input.get(ENCRYPTED_MARKER), str)):
        return False
    return all(name == ENCRYPTED_MARKER or str(input[name]).startswith(DIGEST_PREFIX) for name in input)


def encrypt(data: bytes, keys: Sequence[Key]) -> dict[str, str]:
    """Encrypt a JSON-encoded input with the first (newest) key and return the object to store.

    Raises:
        ConfigurationError: There is no key, the key is not 32 bytes, or ``cryptography`` is not installed.
        KeyUnavailable: The key's callable raised an exception.
    """
    return {ENCRYPTED_MARKER: _seal(data, keys, _AAD)}


def decrypt(value: Mapping[str, Any], keys: Sequence[Key]) -> bytes:
    """Decrypt a stored input to JSON bytes, trying each key in order. Callable keys are resolved lazily.

    Raises:
        InvalidInput: The input is malformed, was altered, or was encrypted with an unknown key.
        ConfigurationError, KeyUnavailable: See ``encrypt()``.
    """
    if not is_encrypted(value):
        raise InvalidInput(
            f"is not encrypted; expected an object with a single {ENCRYPTED_MARKER} string", path="input"
        )
    return _open(value[ENCRYPTED_MARKER], keys, _AAD, "input")[0]


def find_key(input: Mapping[str, Any], keys: Sequence[Key]) -> Key:
    """Return the key of an encrypted input. Unlike the first key, it is the same for as long as the job can run."""
    return _open(input[ENCRYPTED_MARKER], keys, _AAD, "input")[1]


def is_encrypted_data(value: Any) -> bool:
    """Return whether a value has the form that ``encrypt_data()`` returns. Other keys are ignored."""
    text = value.get(DATA_MARKER) if type(value) is dict else None
    return type(text) is str and re.fullmatch("[A-Za-z0-9+/]{38,}={0,2}", text) is not None


def encrypt_data(data: bytes, keys: Sequence[Key]) -> dict[str, str]:
    """Like ``encrypt()``, for a job's other data. Its readers display it, so they can't be given an input."""
    return {DATA_MARKER: _seal(data, keys, _DATA_AAD)}


def decrypt_data(value: Mapping[str, Any], keys: Sequence[Key]) -> bytes:
    return _open(value[DATA_MARKER], keys, _DATA_AAD, "stored data")[0]


def decrypt_if_needed(input: Any, keys: Sequence[Key]) -> Any:
    """Return a stored input, decrypted and parsed if it is encrypted. See ``decrypt()`` for errors."""
    return loads(decrypt(input, keys)) if is_encrypted(input) else input


def keyed_digest(data: bytes, keys: Sequence[Key]) -> str:
    """Return a digest of an input that cannot be used to test guesses without the first key."""
    _require_keys(keys)
    subkey = hmac.digest(_resolve_key(keys[0], "ENCRYPTION_KEYS[0]"), b"django_belay.digest.v1", "sha256")
    return hmac.digest(subkey, data, "sha256").hex()


def remember_keys(keys: Sequence[Key]) -> list[Key]:
    """Return keys whose callables are called at most once, for an operation that reads many values."""
    return [cache(key) if callable(key) else key for key in keys]


def _seal(data: bytes, keys: Sequence[Key], aad: bytes) -> str:
    _require_keys(keys)
    iv = os.urandom(_IV_BYTES)
    sealed = _cipher(keys, 0).encrypt(iv, data, aad)
    ciphertext, tag = sealed[:-_TAG_BYTES], sealed[-_TAG_BYTES:]
    return base64.b64encode(iv + tag + ciphertext).decode()


def _open(text: str, keys: Sequence[Key], aad: bytes, path: str) -> tuple[bytes, Key]:
    """Return the plaintext and the key that decrypts it."""
    _require_keys(keys)
    iv, tag, ciphertext = _split_ciphertext(text, path)
    for index, key in enumerate(keys):
        cipher = _cipher(keys, index)
        from cryptography.exceptions import InvalidTag  # _cipher() has checked that the package is installed.

        with suppress(InvalidTag):
            return cipher.decrypt(iv, ciphertext + tag, aad), key
    raise InvalidInput(UNKNOWN_KEY, path=path)


def _split_ciphertext(text: str, path: str) -> tuple[bytes, bytes, bytes]:
    try:
        raw = base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        raise InvalidInput("is not valid base64", path=f"{path}.{ENCRYPTED_MARKER}") from None
    header_size = _IV_BYTES + _TAG_BYTES
    if len(raw) < header_size:
        raise InvalidInput(
            f"expected at least {header_size} bytes, got {len(raw)}", path=f"{path}.{ENCRYPTED_MARKER}"
        )
    return raw[:_IV_BYTES], raw[_IV_BYTES:header_size], raw[header_size:]


def _require_keys(keys: Sequence[Key]) -> None:
    if not keys:
        raise ConfigurationError("ENCRYPTION_KEYS is empty. Add a 32-byte key to use encrypted inputs.")


def _cipher(keys: Sequence[Key], index: int) -> AESGCM:
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    except ImportError:
        raise ConfigurationError(
            "Encrypted inputs require the cryptography package. Run 'pip install cryptography'."
        ) from None
    return AESGCM(_resolve_key(keys[index], f"ENCRYPTION_KEYS[{index}]"))


def _resolve_key(key: Key, name: str) -> bytes:
    resolved: Any = _call_key_provider(key, name) if callable(key) else key
    if not isinstance(resolved, (bytes, bytearray)):
        raise ConfigurationError(f"{name} must be bytes, got {type(resolved).__name__}.")
    if len(resolved) != _KEY_BYTES:
        raise ConfigurationError(f"{name} must be {_KEY_BYTES} bytes long, got {len(resolved)}.")
    return bytes(resolved)


def _call_key_provider(key: Callable[[], bytes], name: str) -> Any:
    try:
        return key()
    except Exception as error:
        failure = type(error).__name__
    # Raise outside the except block to avoid chaining the original error, which may contain the key.
    raise KeyUnavailable(f"Could not load the encryption key: the callable at {name} raised {failure}.")
