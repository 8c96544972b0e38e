"""Tests for job input encryption."""

from __future__ import annotations

import base64
import sys
from typing import Any

import pytest

from django_belay.contract.encryption import decrypt, encrypt, is_encrypted
from django_belay.exceptions import ConfigurationError, InvalidInput, KeyUnavailable

pytest.importorskip("cryptography")

OLD, NEW = bytes(range(32)), bytes(range(100, 132))
SECRET = b'{"card":"4242"}'

# Worked out from the definition of GCM over bare AES: key 00…1f, iv 00…0b, AAD belay.input.v1.
KNOWN = "AAECAwQFBgcICQoLWmTEoGZfEwcjgLR/x4uE5zwgtXq3geAhr3Wlv4PLBQ=="


def test_round_trip() -> None:
    value = encrypt(SECRET, [NEW, OLD])
    assert is_encrypted(value)
    assert decrypt(value, [NEW, OLD]) == SECRET
    assert SECRET not in base64.b64decode(value["$enc"])


def test_the_layout_is_iv_tag_ciphertext() -> None:
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

    raw = base64.b64decode(encrypt(SECRET, [NEW])["$enc"])
    assert len(raw) == 12 + 16 + len(SECRET)
    decryptor = Cipher(algorithms.AES(NEW), modes.GCM(raw[:12], raw[12:28])).decryptor()
    decryptor.authenticate_additional_data(b"belay.input.v1")
    assert decryptor.update(raw[28:]) + decryptor.finalize() == SECRET


def test_decrypts_known_vector() -> None:
    assert decrypt({"$enc": KNOWN}, [OLD]) == SECRET


def test_every_encryption_differs() -> None:
    assert encrypt(SECRET, [NEW]) != encrypt(SECRET, [NEW])


def test_newest_key_encrypts_and_older_keys_decrypt() -> None:
    value = encrypt(SECRET, [NEW, OLD])
    assert decrypt(value, [NEW]) == SECRET
    assert decrypt(encrypt(SECRET, [OLD]), [NEW, OLD]) == SECRET


def test_callable_keys_are_resolved_lazily() -> None:
    def unreachable() -> bytes:
        raise AssertionError

    value = encrypt(SECRET, [lambda: NEW, unreachable])
    assert decrypt(value, [lambda: NEW, unreachable]) == SECRET


def test_wrong_key_is_rejected() -> None:
    with pytest.raises(InvalidInput, match="cannot be decrypted with any key in ENCRYPTION_KEYS"):
        decrypt(encrypt(SECRET, [OLD]), [NEW])


@pytest.mark.parametrize("position", [0, 12, 28])
def test_altered_ciphertext_is_rejected(position: int) -> None:
    raw = bytearray(base64.b64decode(encrypt(SECRET, [NEW])["$enc"]))
    raw[position] ^= 1
    with pytest.raises(InvalidInput, match="altered"):
        decrypt({"$enc": base64.b64encode(raw).decode()}, [NEW])


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"$enc": "%%%"}, "not valid base64"),
        ({"$enc": "ůů"}, "not valid base64"),
        ({"$enc": base64.b64encode(bytes(27)).decode()}, "at least 28 bytes, got 27"),
        ({"a": 1}, "is not encrypted"),
        ({"$enc": 1}, "is not encrypted"),
    ],
)
def test_malformed_input_is_rejected(value: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidInput, match=message):
        decrypt(value, [NEW])


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ([], "ENCRYPTION_KEYS is empty"),
        ([b"short"], r"ENCRYPTION_KEYS\[0\] must be 32 bytes long, got 5"),
        (["x" * 32], r"ENCRYPTION_KEYS\[0\] must be bytes, got str"),
        ([lambda: None], r"ENCRYPTION_KEYS\[0\] must be bytes, got NoneType"),
    ],
)
def test_invalid_key_is_reported(keys: list[Any], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        encrypt(SECRET, keys)


def test_errors_omit_keys_and_plaintext() -> None:
    def broken() -> bytes:
        raise RuntimeError(f"cannot parse {NEW!r}")

    errors: list[BaseException] = []
    for call in (
        lambda: encrypt(SECRET, [broken]),
        lambda: encrypt(SECRET, [NEW + b"!"]),
        lambda: decrypt(encrypt(SECRET, [NEW]), [OLD]),
    ):
        with pytest.raises((ConfigurationError, InvalidInput, KeyUnavailable)) as caught:
            call()
        errors.append(caught.value)
    for error in errors:
        assert error.__context__ is None
        for secret in (repr(NEW), NEW.hex(), SECRET.decode()):
            assert secret not in str(error)


def test_missing_cryptography_package_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.ciphers.aead", None)
    with pytest.raises(ConfigurationError, match="pip install cryptography"):
        encrypt(SECRET, [NEW])


@pytest.mark.parametrize("value", [{}, {"$enc": "x", "a": 1}, {"$enc": None}, [], "x", None, {"enc": "x"}])
def test_other_inputs_are_not_encrypted(value: Any) -> None:
    assert not is_encrypted(value)
