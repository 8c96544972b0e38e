"""Tests for masking secrets in error messages."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_belay.contract.error_entry import TRACEBACK_BYTES, error_entry, named_entry, storable_entry
from django_belay.utils.masking import mask_secrets

NOW = datetime(2030, 1, 1, tzinfo=UTC)
SECRET = "hunter2"


@pytest.mark.parametrize(
    "text",
    [
        f"connection to postgresql://shop:{SECRET}@db:5432/shop failed",
        f"host=db password={SECRET} user=shop",
        f'{{"api_key": "{SECRET}", "n": 1}}',
        f"{{'client_secret': '{SECRET} and more'}}",
        f"Authorization: Bearer {SECRET}",
        f"GET /pay?access_token={SECRET}&n=1",
        f"AWS_SECRET_ACCESS_KEY={SECRET}",
        f"Set-Cookie: {SECRET}; path=/",
    ],
)
def test_secret_is_masked_and_prefix_is_kept(text: str) -> None:
    masked = mask_secrets(text)
    assert SECRET not in masked
    assert "***" in masked
    assert masked.split("***")[0] == text[: len(masked.split("***")[0])]


@pytest.mark.parametrize(
    "text",
    [
        f"<QueryDict: {{'password': ['{SECRET}'], 'next': ['/']}}>",
        f"{{'password': b'{SECRET}'}}",
        f"Settings(api_key=SecretStr('{SECRET}'), debug=True)",
        f"(b'authorization', b'Bearer {SECRET}')",
        f"[('host', 'db'), ('password', '{SECRET}')]",
        f'"{{\\"password\\": \\"{SECRET}\\"}}"',
        f"Command '['psql', '--db-password', '{SECRET}']' returned non-zero exit status 2",
        f"backup --token {SECRET} --all",
        f"password => {SECRET}",
        f"Cookie: theme=dark; sessionid={SECRET}; n=1",
        f"Authorization: AWS4-HMAC-SHA256 Credential=AK/s3, Signature={SECRET}",
        f"GET /file?X-Amz-Signature={SECRET}",
        f"redis://:{SECRET}@cache:6379/0",
        f"smtp://shop@example.com:{SECRET}@mail:25",
        f"postgresql://shop:a@b{SECRET}@db/shop",
        f'{{"private_key": "-----BEGIN PRIVATE KEY-----\\n{"MII" * 600}{SECRET}\\n"}}',
        f"access_token={'e' * 5000}{SECRET}",
        f"postgresql://shop:{'e' * 1500}{SECRET}@db/shop",
        f"body: password='{SECRET}",
        f"Login(user='a', password=Secret(value='{SECRET}'))",
        f"credentials={{'user': {{'id': 1}}, 'word': '{SECRET}'}}",
        f"settings['PASSWORD'] = '{SECRET}'",
        f"if token == '{SECRET}':",
        f"secret=f'{SECRET}'",
        f"DB_PASS={SECRET}",
        f"db_pwd={SECRET}",
        f"Invalid API key: {SECRET}",
        f"AccountName=shop;AccountKey={SECRET}==;EndpointSuffix=core.windows.net",
        f"retries exceeded with url: /geocode/json?address=x&key={SECRET}",
        f"retries exceeded with url: /inputs/a.csv?sv=2024&sig={SECRET}",
        f"Invalid header value b'Bearer {SECRET}-{SECRET}\\n'",
        f"git clone https://ghp_0123456789{SECRET}@github.com/shop/shop",
        f"postgresql://shop:a/b{SECRET}@db/shop",
        f"<wsse:Password Type='text'>{SECRET}</wsse:Password>",
        f"-----BEGIN RSA PRIVATE KEY-----\nDEK-Info: AES-128-CBC,0\n\n{SECRET}\n-----END RSA PRIVATE KEY-----",
    ],
)
def test_secrets_are_masked_in_common_formats(text: str) -> None:
    assert SECRET not in mask_secrets(text)


def test_masking_a_private_key_keeps_its_delimiters() -> None:
    template = "-----BEGIN PRIVATE KEY-----{}-----END PRIVATE KEY-----"
    assert mask_secrets(template.format(f"\n{SECRET}\n")) == template.format("***")


@pytest.mark.parametrize(
    "text",
    [
        "order 17 was not found",
        "KeyError: 'sku'",
        "the password is wrong",
        "max_tokens=4096 is too many, tokens: 5000",
        "https://example.org:443/a@b",
        "n=1, key=17",
        "GET http://shop:8000/?next=/a, then mail a@b",
        "the fields ['password', 'email'] are required",
        "https://a-host-of-some-length.example.org/path@1.2",
        "Basic authentication is needed",
        "<TokenAuth object at 0x7f> cannot be called",
        "    if not token:\n  File",
    ],
)
def test_text_without_secrets_is_unchanged(text: str) -> None:
    assert mask_secrets(text) == text


def test_text_around_secret_is_kept() -> None:
    trace = "    token = fetch(\n            ^^^^^^\n  File 'a.py'"
    assert mask_secrets(trace) == trace.replace("fetch(", "***")
    assert mask_secrets("{'password': ['x'], 'order': 17}") == "{'password': ***, 'order': 17}"
    assert mask_secrets('{"url": "/a?token=x", "status": 500}') == '{"url": "/a?token=***", "status": 500}'


@given(st.text(st.characters()), st.sampled_from(["password=", "token: '", "://a:", '"secret":"\\']))
def test_any_text_can_be_masked(text: str, key: str) -> None:
    assert isinstance(mask_secrets(text + key + text), str)


def test_an_exception_is_stored_without_its_secrets() -> None:
    password = SECRET
    try:
        raise ConnectionError(f"refused: password={password}")
    except ConnectionError as error:
        entry = error_entry(error, attempt=1, at=NOW)
    assert entry["error"] == "refused: password=***"
    assert SECRET not in str(entry["traceback"])


def test_secret_is_masked_before_truncation() -> None:
    error = ConnectionError(f"password={SECRET * 100} " + "x" * (TRACEBACK_BYTES - 300))
    assert SECRET not in str(error_entry(error, attempt=1, at=NOW)["traceback"])


def test_fail_and_cancel_reasons_are_masked() -> None:
    """``Fail`` and ``Cancel`` reasons often quote another exception's message."""
    reason = f"refused: password={SECRET}"
    assert named_entry(reason, attempt=1, at=NOW)["error"] == "refused: password=***"
    assert storable_entry({"reason": reason}) == {"reason": "refused: password=***"}


def test_details_and_nested_values_are_masked() -> None:
    assert named_entry("n", attempt=1, at=NOW, detail=f"token={SECRET}")["detail"] == "token=***"
    stored = storable_entry({"error": "e", "context": {"api-key": SECRET, "n": 1}, "token": SECRET})
    assert stored["token"] == "***"
    assert stored["context"] == {"api-key": "***", "n": 1}
