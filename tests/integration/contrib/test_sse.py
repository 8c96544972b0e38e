"""The server-sent events view."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing, suppress
from typing import Any
from unittest.mock import Mock
from weakref import WeakSet

import pytest
from asgiref.sync import async_to_sync
from asgiref.testing import ApplicationCommunicator
from django.contrib.auth.models import AnonymousUser, Permission, User
from django.core.exceptions import PermissionDenied
from django.core.handlers.asgi import ASGIHandler
from django.core.signals import request_finished
from django.db import connection
from django.db.backends.signals import connection_created
from django.http import Http404, HttpResponse
from django.middleware.gzip import GZipMiddleware
from django.test import AsyncClient, AsyncRequestFactory, Client, RequestFactory, override_settings
from django.urls import path
from django.utils import timezone
from psycopg import OperationalError

from django_belay import job as define_job
from django_belay import streams
from django_belay.contract.outcome import Succeeded
from django_belay.contrib import sse
from django_belay.contrib.sse import event_stream, job_status
from django_belay.db import readers
from django_belay.db.readers import MAX_THREADS
from django_belay.exceptions import Unavailable
from django_belay.handles import JobHandle
from django_belay.models import Job
from django_belay.testing import drain
from tests.app import jobs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.contrib.sse_helpers import parse, stream
from tests.integration.manual_worker import run, storage
from tests.integration.workers import eventually

pytestmark = pytest.mark.django_db
committed = pytest.mark.django_db(transaction=True)

urlpatterns = [
    path("jobs/<int:job_id>/events/", event_stream),
    path("short/<int:job_id>/", event_stream, {"max_duration": 0, "permission": lambda *_: True}),
    path("live/<int:job_id>/", event_stream, {"heartbeat": 0, "poll": 0.02, "permission": lambda *_: True}),
    path("open/<int:job_id>/", event_stream, {"permission": lambda *_: True}),
    path("status/<int:job_id>/", job_status, {"permission": lambda *_: True}),
    path("private/<int:job_id>/", job_status),
    path("denied/<int:job_id>/", job_status, {"permission": lambda *_: False}),
]


def finished_job(*payloads: Any) -> JobHandle:
    """Return a succeeded job that has emitted these events."""
    job = jobs.echo.enqueue(1)
    for payload in payloads:
        storage().append_event(job.id, payload, now=timezone.now())
    run(Succeeded())
    return job


def open_live(job: JobHandle, **options: Any) -> Any:
    """Return the response that an authorized client receives under ASGI."""
    return event_stream(AsyncRequestFactory().get("/"), job.id, permission=lambda *_: True, **options)


@async_to_sync
async def read_live(response: Any) -> bytes:
    return b"".join([chunk async for chunk in response.streaming_content])


class Browser:
    """Reconnects under WSGI as ``EventSource`` does."""

    def __init__(self, job: JobHandle) -> None:
        self.job, self.last_id = job, ""

    def poll(self) -> list[Any]:
        frames = parse(stream(self.job, headers={"Last-Event-ID": self.last_id}, published=True))
        for frame in frames:
            self.last_id = frame.get("id", self.last_id)
        return [json.loads(frame["data"]) for frame in frames if "data" in frame]


def test_numbered_events_are_followed_by_end_event() -> None:
    assert parse(stream(finished_job({"done": 1}, "two"))) == [
        {"retry": "2000"},
        {"id": "1", "data": '{"done":1}'},
        {"id": "2", "data": '"two"'},
        {"event": "end", "data": '{"state":"succeeded"}'},
        {"id": "end"},
    ]


@pytest.mark.usefixtures("restore_registry")
def test_reconnections_lose_and_repeat_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "PAGE", 2)
    monkeypatch.setattr(sse, "MAX_PAGES", 2)

    @define_job(kind="sse.count")
    def count(ctx: Any, is_first: bool = True) -> None:
        if is_first:
            for number in range(5):
                ctx.emit(number)
            ctx.publish("half")
            ctx.wait_signal("emit")
            ctx.emit(5)
            ctx.wait_signal("continue")
            ctx.continue_as_new(is_first=False)
        ctx.emit(6)
        ctx.publish("all")

    job = count.enqueue()
    browser = Browser(job)
    assert browser.poll() == []
    drain()
    assert [browser.poll(), browser.poll(), browser.poll()] == [[0, 1, "half", 2, 3], [4], []]
    job.signal("emit")
    drain()
    assert [browser.poll(), browser.poll()] == [[5], []]
    job.signal("continue")
    drain()
    assert browser.poll() == [6, "all", {"state": "succeeded"}]
    request = RequestFactory().get("/", headers={"Last-Event-ID": browser.last_id})
    assert event_stream(request, job.id).status_code == 204


@pytest.mark.postgres
def test_poll_reads_the_job_and_its_events_once(django_assert_num_queries: Any) -> None:
    job = jobs.echo.enqueue(1)
    with django_assert_num_queries(2):
        assert stream(job) == b"retry: 2000\n\n"


@pytest.mark.parametrize("operation", ["get_job", "list_events"])
def test_browser_retries_after_an_outage(monkeypatch: pytest.MonkeyPatch, operation: str) -> None:
    job = jobs.echo.enqueue(1)
    monkeypatch.setattr(type(storage()), operation, Mock(side_effect=Unavailable("down")))
    response = event_stream(RequestFactory().get("/"), job.id, permission=lambda *_: True)
    assert (response.status_code, parse(response.getvalue())[-1]) == (200, {"retry": "10000"})


@pytest.mark.urls(__name__)
@pytest.mark.usefixtures("restore_registry")
@pytest.mark.parametrize("get", [Client().get, async_to_sync(AsyncClient().get)], ids=["wsgi", "asgi"])
def test_status_follows_continuations_and_has_no_other_data(get: Any) -> None:
    @define_job(kind="sse.status")
    def report(ctx: Any, is_first: bool = True) -> None:
        if is_first:
            ctx.publish({"done": 1})
            ctx.continue_as_new(is_first=False)
        ctx.wait_signal("go")

    job = report.enqueue()
    assert get(f"/status/{job.id}/").json() == {"state": "ready", "finished": False, "published": None}
    drain()
    assert get(f"/status/{job.id}/").json() == {
        "state": "awaiting",
        "finished": False,
        "published": {"done": 1},
    }
    job.cancel("a secret")
    response = get(f"/status/{job.id}/")
    assert response.json() == {"state": "cancelled", "finished": True, "published": {"done": 1}}
    assert response["Cache-Control"] == "no-store"
    paths = (f"/private/{job.id}/", f"/denied/{job.id}/", f"/status/{2**40}/")
    assert [get(path).status_code for path in paths] == [403, 403, 404]


@pytest.mark.parametrize("headers", [{"Last-Event-ID": "2"}, None])
def test_stream_resumes_after_last_event_id(headers: dict[str, str] | None) -> None:
    sent = parse(stream(finished_job(1, 2, 3), headers=headers, query="" if headers else "?after=2"))
    assert [frame["data"] for frame in sent[1:-2]] == ["3"]


@pytest.mark.parametrize("last_id", ["x", "-1", "1" * 30, "1\u0662", "1-x"])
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
    assert [sorted(frame) for frame in sent] == [["retry"], ["data", "id"], ["data", "event"], ["id"]]
    assert json.loads(sent[1]["data"]) == payload


@pytest.mark.postgres
def test_undecodable_payload_is_sent_as_opaque() -> None:
    job = finished_job(1)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE belay_events SET payload = (repeat('[', 2000) || repeat(']', 2000))::jsonb")
    assert "$opaque" in parse(stream(job))[1]["data"]


def test_heartbeats_and_max_duration() -> None:
    job = jobs.echo.enqueue(1)
    sent = read_live(open_live(job, heartbeat=0, max_duration=0.05, poll=0.001))
    assert sent.startswith(b"retry: 2000\n\n: \n\n")
    assert b"event: end" not in sent
    assert b": \n\n" not in read_live(open_live(job, heartbeat=60, max_duration=0))


@pytest.mark.postgres
def test_stream_ends_if_job_is_pruned() -> None:
    job = jobs.echo.enqueue(1)
    response = open_live(job)
    Job._base_manager.filter(pk=job.id)._raw_delete(using="default")
    assert parse(read_live(response))[1:] == [{"event": "end", "data": '{"state":null}'}, {"id": "end"}]


def test_headers_disable_buffering() -> None:
    request = AsyncRequestFactory().get("/", headers={"Accept-Encoding": "gzip"})
    view = GZipMiddleware(
        lambda request: event_stream(request, finished_job(1).id, permission=lambda *_: True)
    )  # type: ignore[arg-type,return-value]
    response = view(request)
    assert response["Content-Type"] == "text/event-stream"
    assert response["Cache-Control"] == "no-store, no-transform"
    assert response["X-Accel-Buffering"] == "no"
    assert response["Content-Encoding"] == "identity"
    assert read_live(response).startswith(b"retry")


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
    unread, read = open_live(job, max_streams=2), open_live(job, max_streams=2, max_duration=0)
    assert open_live(job, max_streams=2).content == b"retry: 10000\n\n"
    assert stream(job, max_streams=2) == b"retry: 2000\n\n"  # WSGI needs no slot.
    monkeypatch.setattr(request_finished, "send", lambda **_: None)  # Keep the test's connection open.
    unread.close()
    assert read_live(open_live(job, max_streams=2, max_duration=0)) == b"retry: 2000\n\n"
    assert read_live(read) == b"retry: 2000\n\n"
    assert open_live(job, max_streams=1).streaming


def test_only_get_is_allowed() -> None:
    response = event_stream(RequestFactory().post("/"), 1, permission=lambda *_: True)
    assert response.status_code == 405


@override_settings(ROOT_URLCONF=__name__)
def test_wsgi() -> None:
    job = finished_job("x")
    assert Client().get(f"/jobs/{job.id}/events/").status_code == 403
    response: Any = Client().get(f"/open/{job.id}/")
    assert [frame.get("data") for frame in parse(b"".join(response.streaming_content))] == [
        None, '"x"', '{"state":"succeeded"}', None,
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
        assert [frame.get("data") for frame in parse(sent)] == [None, '"y"', '{"state":"succeeded"}', None]
        short: Any = await client.get(f"/short/{unfinished.id}/")
        assert [chunk async for chunk in short.streaming_content] == [b"retry: 2000\n\n"]

    async_to_sync(follow)()


def wait_for_connections(count: int) -> None:
    try:
        eventually(lambda: count_connections() <= count)
    finally:
        connection.close()


def count_connections() -> int:
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )
        return cursor.fetchone()[0]


@pytest.mark.postgres
@committed
@override_settings(ROOT_URLCONF=__name__)
def test_asgi_streams_share_a_few_connections_and_open_none_per_read() -> None:
    handle, opened, before = jobs.echo.enqueue(1), [], count_connections()
    connection.close()
    scope = {
        "type": "http",
        "method": "GET",
        "path": f"/live/{handle.id}/",
        "headers": [(b"host", b"testserver")],
    }

    def note_connection(**_: Any) -> None:
        opened.append(None)

    async def read(browser: ApplicationCommunicator) -> None:
        for _ in range(3):
            assert (await browser.receive_output(30))["more_body"]

    async def follow() -> None:
        browsers = [ApplicationCommunicator(ASGIHandler(), scope) for _ in range(3 * MAX_THREADS)]
        for browser in browsers:
            await browser.send_input({"type": "http.request"})
            assert (await browser.receive_output(30))["status"] == 200
            await read(browser)
        await asyncio.to_thread(wait_for_connections, before + MAX_THREADS)
        assert len(opened) == len(browsers) + MAX_THREADS + 1  # Each view has one, and so has the count.
        for browser in browsers:
            await browser.send_input({"type": "http.disconnect"})
            await browser.wait(30)

    connection_created.connect(note_connection)
    asyncio.run(follow())
    wait_for_connections(before)


@pytest.mark.postgres
@committed
def test_shared_connection_is_replaced_after_it_breaks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "MAX_THREADS", 1)
    handle = jobs.echo.enqueue(1)

    def break_connection() -> None:
        with suppress(OperationalError):
            connection.connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    async def follow() -> None:
        async with aclosing(streams.apages(handle)) as first, aclosing(streams.apages(handle)) as second:
            await anext(first), await anext(second)
            with readers.borrow_thread() as thread:
                thread.submit(break_connection).result()
            with pytest.raises(Unavailable):
                await anext(first)
            assert (await anext(second)).state == "ready"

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
