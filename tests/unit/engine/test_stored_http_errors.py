"""A restored HTTP error keeps the status code of its response, and none of its content."""

import json
from io import BytesIO

import pytest

from django_belay.engine.durable.history.stored_exceptions import decode_exception, encode_exception
from tests.unit.engine.stored_exceptions_helpers import restore

HEADERS, BODY = {"Set-Cookie": "private header"}, b"private body"


def from_requests():
    response = pytest.importorskip("requests").Response()
    response.status_code, response.headers, response.raw = 404, HEADERS, BytesIO(BODY)
    assert response.content == BODY
    return response


def from_httpx():
    httpx = pytest.importorskip("httpx2")
    request = httpx.Request("GET", "https://example.com/", headers=HEADERS)
    return httpx.Response(404, headers=HEADERS, content=BODY, request=request)


def catch(response):
    with pytest.raises(Exception, match="404") as caught:
        response.raise_for_status()
    return caught.value


def from_sdk(name):
    return pytest.importorskip(name).NotFoundError("Not found", response=from_httpx(), body=None)


class WithProperty(Exception):
    def __init__(self, response):
        super().__init__("Not found")
        self._response = response

    @property
    def response(self):
        return self._response


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: catch(from_requests()), id="requests"),
        pytest.param(lambda: catch(from_httpx()), id="httpx"),
        pytest.param(lambda: WithProperty(from_requests()), id="property"),
        pytest.param(lambda: from_sdk("openai"), id="openai", marks=pytest.mark.release),
        pytest.param(lambda: from_sdk("anthropic"), id="anthropic", marks=pytest.mark.release),
    ],
)
def test_response_keeps_only_its_status_code(make):
    error, outer = make(), ValueError()
    outer.__cause__ = error
    assert "private" not in json.dumps(encode_exception(error))
    for restored in (restore(error), restore(restore(error)), restore(outer).__cause__):
        assert isinstance(restored, type(error))
        assert (restored.response.status_code, bool(restored.response)) == (404, bool(error.response))
        for name in ("headers", "text", "json"):
            with pytest.raises(AttributeError, match=f"step history and has no attribute '{name}'"):
                getattr(restored.response, name)


def test_restored_response_can_be_stored_with_another_exception():
    error = WithProperty(restore(catch(from_requests())).response)
    assert restore(error).response.status_code == 404


def test_error_without_a_response_still_has_none():
    assert restore(pytest.importorskip("requests").ConnectionError()).response is None


def test_record_of_an_earlier_release_explains_the_missing_response():
    data = encode_exception(catch(from_requests()))
    del data["responses"]
    with pytest.raises(AttributeError, match="has no attribute 'response'"):
        _ = decode_exception(data).response
