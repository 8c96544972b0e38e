"""A view that streams a job's events to the browser as server-sent events.

```python
path("jobs/<int:job_id>/events/", event_stream, {"permission": "shop.follow_job"})
```
"""

from __future__ import annotations

import inspect
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator
from contextlib import aclosing, closing
from threading import Lock
from typing import Any, ClassVar, TypeAlias
from weakref import WeakSet

from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import PermissionDenied
from django.core.handlers.asgi import ASGIRequest
from django.db import transaction
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseBadRequest, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.views.decorators.http import require_GET

from django_belay import client
from django_belay.contract.envelope import Opaque
from django_belay.contract.job import JSON, Event
from django_belay.db.pooling import release_connections
from django_belay.exceptions import InvalidInput, JobNotFound
from django_belay.handles import JobHandle
from django_belay.streams import LAST_POLL_S, Page, apages, pages

#: A permission name, or a callable that returns whether the request may read the job's events.
Permission: TypeAlias = str | Callable[[HttpRequest, JobHandle], bool]

HEADERS = {
    "Cache-Control": "no-store, no-transform",
    # GZipMiddleware would hold events back until its buffer is full.
    "Content-Encoding": "identity",
    "X-Accel-Buffering": "no",  # nginx
}
RETRY = b"retry: 2000\n\n"
HEARTBEAT = b": \n\n"
#: Sent with status 200 when max_streams is reached, because EventSource does not retry after an HTTP error.
RETRY_LATER = b"retry: 10000\n\n"


@transaction.non_atomic_requests
@require_GET
def event_stream(
    request: HttpRequest,
    job_id: int,
    *,
    permission: Permission = "belay.view_job_payload",
    heartbeat: float = 15.0,
    max_duration: float = 300.0,
    poll: float = LAST_POLL_S,
    max_streams: int = 100,
    published: bool = False,
) -> HttpResponseBase:
    """Stream a job's events, followed by an `end` event when the job finishes.

    Each event's id is its `seq`. The stream resumes after the id in the `Last-Event-ID` header or the
    `after` query parameter. Under WSGI, each open stream occupies one of the server's request threads.

    Args:
        request: A GET request.
        job_id: The id of the job.
        permission: The name of the required permission, or a callable that takes the request and the
            `JobHandle` and returns whether access is allowed.
        heartbeat: Seconds without events after which a comment is sent. This keeps proxies from closing
            the connection and detects disconnected clients.
        max_duration: Seconds after which the response is closed. `EventSource` then reconnects.
        poll: The maximum number of seconds between checks for new events.
        max_streams: The maximum number of open streams per process. Further clients retry after 10
            seconds. Under WSGI, keep this below the number of threads, or streams can occupy them all.
        published: Also send the job's published value as a `published` event, at first and when it changes.
    """
    after = _resume_after(request)
    if after is None:
        return HttpResponseBadRequest("Invalid Last-Event-ID or 'after' value.", content_type="text/plain")
    handle = _get_permitted_job(request, job_id, permission)
    timer = _StreamTimer(heartbeat, max_duration)
    is_async = isinstance(request, ASGIRequest)
    event_pages: Any = (apages if is_async else pages)(handle, after=after, poll=poll, published=published)
    slot = _StreamSlot.acquire(max_streams)
    if slot is None:
        return HttpResponse(RETRY_LATER, content_type="text/event-stream", headers=HEADERS)
    frames: Any = (_aframes if is_async else _frames)(event_pages, timer, slot)
    return _Stream(frames, slot, content_type="text/event-stream", headers=HEADERS)


class _StreamSlot:
    """A reservation that counts toward ``max_streams`` until it is released or garbage collected."""

    _lock = Lock()
    _taken: ClassVar[WeakSet[_StreamSlot]] = WeakSet()

    @classmethod
    def acquire(cls, limit: int) -> _StreamSlot | None:
        with cls._lock:
            if len(cls._taken) >= limit:
                return None
            slot = cls()
            cls._taken.add(slot)
            return slot

    def release(self) -> None:
        """Free the slot. This is idempotent, because both the generator and the response call it."""
        with self._lock:
            self._taken.discard(self)


class _Stream(StreamingHttpResponse):
    def __init__(self, frames: Any, slot: _StreamSlot, **options: Any) -> None:
        super().__init__(frames, **options)
        self._slot = slot

    def close(self) -> None:
        super().close()
        self._slot.release()


def _resume_after(request: HttpRequest) -> int | None:
    """Return the id of the client's last event, 0 if it sent no id, or ``None`` if the id is invalid."""
    text = request.headers.get("Last-Event-ID") or request.GET.get("after") or "0"
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 18 else None


def _get_permitted_job(request: HttpRequest, job_id: int, permission: Permission) -> JobHandle:
    """Return the job if access is allowed. A named permission is checked first, to hide which ids exist."""
    if isinstance(permission, str):
        user = getattr(request, "user", None)
        if user is None or not user.has_perm(permission):
            raise PermissionDenied
    try:
        handle = client.get(job_id)
    except (JobNotFound, InvalidInput) as error:
        raise Http404(str(error)) from None
    if callable(permission) and not _is_allowed(permission(request, handle)):
        raise PermissionDenied
    return handle


def _is_allowed(result: Any) -> bool:
    """Return a permission callable's result, awaiting it if needed. An unawaited coroutine is truthy."""
    if not inspect.isawaitable(result):
        return bool(result)

    async def awaited() -> Any:
        return await result

    return bool(async_to_sync(awaited)())


class _StreamTimer:
    """Tracks when a stream needs a heartbeat and when it reaches its maximum duration."""

    def __init__(self, heartbeat: float, max_duration: float) -> None:
        self._heartbeat = heartbeat
        self._deadline = time.monotonic() + max_duration
        self._last_sent_at = time.monotonic()

    def encode_page(self, page: Page) -> bytes:
        """Encode a page of events. For an empty page, return a heartbeat if one is due."""
        data = b"".join(encode_event(event) for event in page.events)
        if page.published:
            data += b"event: published\ndata: %s\n\n" % _json(page.published.payload)
        if page.is_last:
            data += encode_end_event(page.state)
        elif not data and time.monotonic() - self._last_sent_at >= self._heartbeat:
            data = HEARTBEAT
        if data:
            self._last_sent_at = time.monotonic()
        return data

    @property
    def is_expired(self) -> bool:
        return time.monotonic() >= self._deadline


def _frames(
    event_pages: Generator[Page, None, None], timer: _StreamTimer, slot: _StreamSlot
) -> Iterator[bytes]:
    try:
        release_connections()  # the view and the middleware have finished with them
        yield RETRY
        with closing(event_pages):
            for page in event_pages:
                if data := timer.encode_page(page):
                    yield data
                if timer.is_expired:
                    return
    except JobNotFound:  # pruned meanwhile
        yield encode_end_event(None)
    finally:
        slot.release()


async def _aframes(
    event_pages: AsyncGenerator[Page, None], timer: _StreamTimer, slot: _StreamSlot
) -> AsyncIterator[bytes]:
    try:
        await sync_to_async(release_connections)()
        yield RETRY
        async with aclosing(event_pages):
            async for page in event_pages:
                if data := timer.encode_page(page):
                    yield data
                if timer.is_expired:
                    return
    except JobNotFound:
        yield encode_end_event(None)
    finally:
        slot.release()


def encode_event(event: Event) -> bytes:
    return b"id: %d\ndata: %s\n\n" % (event.seq, _json(event.payload))


def encode_end_event(state: str | None) -> bytes:
    """Encode the ``end`` event with the job's final state, which is ``None`` if the job was pruned."""
    return b"event: end\ndata: %s\n\n" % _json({"state": state})


# The names in the first release.
COME_AGAIN, frame_of, end_frame = RETRY_LATER, encode_event, encode_end_event


def _json(value: JSON) -> bytes:
    # ASCII output has no line separators, which would break the frame, and no lone surrogates.
    return json.dumps(value, ensure_ascii=True, separators=(",", ":"), default=_json_default).encode("ascii")


def _json_default(value: object) -> JSON:
    return value.as_json() if isinstance(value, Opaque) else str(value)
