"""The server-sent events view."""

from __future__ import annotations

import json
from typing import Any
from weakref import WeakSet

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import AnonymousUser, Permission, User
from django.core.exceptions import PermissionDenied
from django.core.signals import request_finished
from django.db import connection
from django.http import Http404, HttpResponse, StreamingHttpResponse
from django.middleware.gzip import GZipMiddleware
from django.test import AsyncClient, Client, RequestFactory, override_settings
from django.urls import path
from django.utils import timezone

from django_belay.contract.outcome import Succeeded
from django_belay.contrib import sse
from django_belay.contrib.sse import event_stream
from django_belay.handles import JobHandle
from django_belay.models import Job
from tests.app import jobs
from tests.integration.manual_worker import run, storage

pytestmark = pytest.mark.django_db
committed = pytest.mark.django_db(transaction=True)

urlpatterns = [
    path("jobs/<int:job_id>/events/", event_stream),
    path("short/<int:job_id>/", event_stream, {"max_duration": 0, "permission": lambda *_: True}),
    path("open/<int:job_id>/", event_stream, {"permission": lambda *_: True}),
]


def finished_job(*payloads: Any) -> JobHandle:
    """Return a succeeded job that has emitted these events."""
    job = jobs.echo.enqueue(1)
    for payload in payloads:
        storage().append_event(job.id, payload, now=timezone.now())
    run(Succeeded())
    return job


def stream(
    job: JobHandle | int, *, headers: dict[str, str] | None = None, query: str = "", **options: Any
) -> bytes:
    """Return the response body that an authorized client receives under WSGI."""
    request = RequestFactory().get(f"/events/{query}", headers=headers)
    job_id = job if isinstance(job, int) else job.id
    response = event_stream(request, job_id, **{"permission": lambda *_: True, **options})
    assert isinstance(response, StreamingHttpResponse)
    assert not response.is_async
    return b"".join(response.streaming_content)  # type: ignore[arg-type]


def parse(data: bytes) -> list[dict[str, str]]:
    """Parse an event stream as a browser does, treating CR, LF and CRLF as line endings."""
    text = data.decode().replace("\r\n", "\n").replace("\r", "\n")
    frames = []
    for block in text.split("\n\n"):
        fields: dict[str, str] = {}
        for line in block.split("\n"):
            name, _, value = line.partition(":")
            if name:
                fields[name] = (fields[name] + "\n" if name in fields else "") + value.removeprefix(" ")
        if fields:
            frames.append(fields)
    return frames


def test_numbered_events_are_followed_by_end_event() -> None:
    assert parse(stream(finished_job({"done": 1}, "two"))) == [
        {"retry": "2000"},
        {"id": "1", "data": '{"done":1}'},
        {"id": "2", "data": '"two"'},
        {"event": "end", "data": '{"state":"succeeded"}'},
    ]


@pytest.mark.parametrize("headers", [{"Last-Event-ID": "2"}, None])
def test_stream_resumes_after_last_event_id(headers: dict[str, str] | None) -> None:
    sent = parse(stream(finished_job(1, 2, 3), headers=headers, query="" if headers else "?after=2"))
    assert [frame["data"] for frame in sent if "id" in frame] == ["3"]


@pytest.mark.parametrize("last_id", ["x", "-1", "1" * 30, "1\u0662"])
def test_invalid_last_event_id_is_rejected(last_id: str) -> None:
    request = RequestFactory().get(f"/?after={last_id}")
    response = event_stream(request, finished_job().id, permission=lambda *_: True)
    assert isinstance(response, HttpResponse)
    assert response.status_code == 400


HOSTILE = [
    "a\n\ndata: forged\nid: 99\nevent: end\n\n",
    "a\r\n\r\nevent: end\r\rdata: {}\r\n",
    {"k\n\nevent: end": "\u2028\u2029\x85\x0b\x0c"},
    ["\n", {"\r": "\r\n"}],
    "emoji \U0001f600 and é",
]


@pytest.mark.parametrize("payload", HOSTILE)
def test_payload_cannot_break_framing(payload: Any) -> None:
    job = finished_job(payload)
    sent = parse(stream(job))
    assert [sorted(frame) for frame in sent] == [["retry"], ["data", "id"], ["data", "event"]]
    assert json.loads(sent[1]["data"]) == payload


@pytest.mark.postgres
def test_undecodable_payload_is_sent_as_opaque() -> None:
    job = finished_job(1)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE belay_events SET payload = (repeat('[', 2000) || repeat(']', 2000))::jsonb")
    assert "$opaque" in parse(stream(job))[1]["data"]


def test_heartbeats_and_max_duration() -> None:
    job = jobs.echo.enqueue(1)
    sent = stream(job, heartbeat=0, max_duration=0.05, poll=0.001)
    assert sent.startswith(b"retry: 2000\n\n: \n\n")
    assert b"event: end" not in sent
    assert b": \n\n" not in stream(job, heartbeat=60, max_duration=0)


@pytest.mark.postgres
def test_stream_ends_if_job_is_pruned() -> None:
    job = jobs.echo.enqueue(1)
    response = event_stream(
        RequestFactory().get("/"), job.id, permission=lambda *_: True, heartbeat=0, poll=0.001
    )
    assert isinstance(response, StreamingHttpResponse)
    frames = iter(response.streaming_content)  # type: ignore[arg-type]
    next(frames), next(frames)
    Job._base_manager.filter(pk=job.id)._raw_delete(using="default")
    assert list(frames)[-1] == b'event: end\ndata: {"state":null}\n\n'


def test_headers_disable_buffering() -> None:
    request = RequestFactory().get("/", headers={"Accept-Encoding": "gzip"})
    view = GZipMiddleware(
        lambda request: event_stream(request, finished_job(1).id, permission=lambda *_: True)
    )  # type: ignore[arg-type,return-value]
    response = view(request)
    assert response["Content-Type"] == "text/event-stream"
    assert response["Cache-Control"] == "no-store, no-transform"
    assert response["X-Accel-Buffering"] == "no"
    assert response["Content-Encoding"] == "identity"
    assert b"".join(response.streaming_content).startswith(b"retry")  # type: ignore[attr-defined]


def request_as(user: Any, job_id: int, **options: Any) -> Any:
    request = RequestFactory().get("/")
    if user is not None:
        request.user = user
    return event_stream(request, job_id, **options)


def test_payload_permission_is_required_by_default() -> None:
    job = finished_job()
    user = User.objects.create_user("reader")
    for unauthorized in (None, AnonymousUser(), user):
        with pytest.raises(PermissionDenied):
            request_as(unauthorized, job.id)
        with pytest.raises(PermissionDenied):  # The response does not reveal whether the job exists.
            request_as(unauthorized, 2**40)
    for codename in ("view_job", "view_job_payload"):
        with pytest.raises(PermissionDenied):  # As in the admin, view_job alone is not enough.
            request_as(User.objects.get(pk=user.pk), job.id)
        user.user_permissions.add(Permission.objects.get(codename=codename, content_type__app_label="belay"))
    reader = User.objects.get(pk=user.pk)
    assert request_as(reader, job.id).status_code == 200
    with pytest.raises(Http404):
        request_as(reader, 2**40)
    with pytest.raises(Http404):
        request_as(reader, 2**64)
    with pytest.raises(PermissionDenied):
        request_as(reader, job.id, permission="belay.retry_job")


def test_permission_callable() -> None:
    mine, other = finished_job(), finished_job()

    def is_mine(request: Any, job: JobHandle) -> bool:
        return request.path == "/" and job.id == mine.id

    assert request_as(None, mine.id, permission=is_mine).status_code == 200
    with pytest.raises(PermissionDenied):
        request_as(None, other.id, permission=is_mine)


def test_max_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client over the limit gets only a longer retry delay, and does not occupy a slot."""
    monkeypatch.setattr(sse._StreamSlot, "_taken", WeakSet())
    job = jobs.echo.enqueue(1)
    options: dict[str, Any] = {"permission": lambda *_: True, "max_streams": 2, "max_duration": 0}
    unread, started = request_as(None, job.id, **options), request_as(None, job.id, **options)
    assert next(started.streaming_content).startswith(b"retry: 2000")
    assert request_as(None, job.id, **options).content == b"retry: 10000\n\n"
    monkeypatch.setattr(request_finished, "send", lambda **_: None)  # Keep the test's connection open.
    unread.close()
    assert b"".join(request_as(None, job.id, **options).streaming_content) == b"retry: 2000\n\n"
    assert list(started.streaming_content) == []
    assert b"".join(request_as(None, job.id, **{**options, "max_streams": 1}).streaming_content)


def test_only_get_is_allowed() -> None:
    response = event_stream(RequestFactory().post("/"), 1, permission=lambda *_: True)
    assert response.status_code == 405


@override_settings(ROOT_URLCONF=__name__)
def test_wsgi() -> None:
    job = finished_job("x")
    assert Client().get(f"/jobs/{job.id}/events/").status_code == 403
    response: Any = Client().get(f"/open/{job.id}/")
    assert [frame.get("data") for frame in parse(b"".join(response.streaming_content))] == [
        None, '"x"', '{"state":"succeeded"}',
    ]  # fmt: skip


@committed
@override_settings(ROOT_URLCONF=__name__)
def test_asgi_response_is_async() -> None:
    job = finished_job("x", "y")
    unfinished = jobs.echo.enqueue(1)

    async def follow() -> None:
        client = AsyncClient()
        assert (await client.get(f"/jobs/{job.id}/events/")).status_code == 403
        response: Any = await client.get(f"/open/{job.id}/", headers={"Last-Event-ID": "1"})
        assert response.is_async
        sent = b"".join([chunk async for chunk in response.streaming_content])
        assert [frame.get("data") for frame in parse(sent)] == [None, '"y"', '{"state":"succeeded"}']
        short: Any = await client.get(f"/short/{unfinished.id}/")
        assert [chunk async for chunk in short.streaming_content] == [b"retry: 2000\n\n"]

    async_to_sync(follow)()


def test_async_permission_callable() -> None:
    handle = jobs.echo.enqueue(1)

    async def deny(request: Any, job: Any) -> bool:
        return False

    async def allow(request: Any, job: Any) -> bool:
        return True

    request = RequestFactory().get("/")
    with pytest.raises(PermissionDenied):
        event_stream(request, handle.id, permission=deny, max_duration=0)
    assert event_stream(request, handle.id, permission=allow, max_duration=0).status_code == 200
