"""Views that report a job's progress to the browser, as server-sent events or as JSON.

```python
path("jobs/<int:job_id>/events/", event_stream, {"permission": "shop.follow_job"})
```
"""

import inspect
import json
import re
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, nullcontext
from dataclasses import dataclass
from hashlib import blake2s
from itertools import islice
from threading import Lock
from typing import Any, ClassVar, TypeAlias
from weakref import WeakSet

from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import PermissionDenied
from django.core.handlers.asgi import ASGIRequest
from django.db import transaction
from django.http import (
    Http404,
    HttpRequest,
    HttpResponse,
    HttpResponseBadRequest,
    JsonResponse,
    StreamingHttpResponse,
)
from django.http.response import HttpResponseBase
from django.views.decorators.http import require_GET

from django_belay import client
from django_belay._api import access, control, reach
from django_belay.contract.envelope import Opaque
from django_belay.contract.job import JSON, Event
from django_belay.contract.state import is_terminal
from django_belay.db import without_waiting_for_owner
from django_belay.db.pooling import list_open, release_connections
from django_belay.exceptions import InvalidInput, JobNotFound, Unavailable
from django_belay.handles import JobHandle
from django_belay.parsing.durations import Duration, to_seconds
from django_belay.streams import LAST_POLL_S, Page, apages, read_available
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

#: A permission name, or a callable that returns whether the request may read the job's events.
Permission: TypeAlias = str | Callable[[HttpRequest, JobHandle], bool]

HEADERS = {
    "Cache-Control": "no-store, no-transform",
    # GZipMiddleware would hold events back until its buffer is full.
    "Content-Encoding": "identity",
}
RETRY = b"retry: 2000\n\n"
HEARTBEAT = b": \n\n"
#: Sent with status 200 when the server cannot answer, because EventSource does not retry after an HTTP error.
RETRY_LATER = b"retry: 10000\n\n"
#: Follows the end event. A browser that reconnects with this ID gets a 204 response, which makes it stop.
ENDED = b"id: end\n\n"
#: Limits how long a response occupies a synchronous server. The browser gets the rest when it reconnects.
MAX_PAGES = 10


@transaction.non_atomic_requests
@require_GET
@without_waiting_for_owner()
def event_stream(
    request: HttpRequest,
    job_id: int | str,
    *,
    permission: Permission = "belay.view_job_payload",
    heartbeat: Duration = 15.0,
    max_duration: Duration = 300.0,
    poll: Duration = LAST_POLL_S,
    max_streams: int = 100,
    published: bool = False,
) -> HttpResponseBase:
    """Send a job's events, followed by an `end` event when the job finishes.

    Under ASGI, the response stays open. Under WSGI, it ends after the events that already exist, and the
    browser reconnects every 2 seconds. `heartbeat`, `max_duration`, `poll` and `max_streams` apply to ASGI.

    Each event's id is its `seq`. The stream resumes after the id in the `Last-Event-ID` header or the
    `after` query parameter.

    Args:
        request: A GET request.
        job_id: The id of the job.
        permission: The name of the required permission, or a callable that takes the request and the
            `JobHandle` and returns whether access is allowed.
        heartbeat: The duration without events after which a comment is sent. This keeps proxies from closing
            the connection and detects disconnected clients.
        max_duration: The duration after which the response is closed. `EventSource` then reconnects.
        poll: The longest duration between checks for new events.
        max_streams: The maximum number of open streams per process. Further clients retry after 10 seconds.
        published: Also send the job's published value as a `published` event, at first and when it changes.
    """
    last_id = request.headers.get("Last-Event-ID") or request.GET.get("after") or "0"
    if last_id == "end":
        return HttpResponse(status=204, headers=HEADERS)
    if (cursor := _Cursor.parse(last_id)) is None:
        return HttpResponseBadRequest("Invalid Last-Event-ID or 'after' value.", content_type="text/plain")
    options: dict[str, Any] = {"content_type": "text/event-stream", "headers": HEADERS}
    try:
        handle = _get_permitted_job(request, job_id, permission)
    except Unavailable:
        return HttpResponse(RETRY_LATER, **options)
    if not isinstance(request, ASGIRequest):
        return StreamingHttpResponse(_available_frames(handle, cursor, published), **options)
    heartbeat_s, max_duration_s = to_seconds(heartbeat), to_seconds(max_duration)
    with reach.every_schema():
        event_pages = apages(handle, after=cursor.after, poll=poll, published=published)
    if (slot := _StreamSlot.acquire(max_streams)) is None:
        return HttpResponse(RETRY_LATER, **options)
    return _Stream(_live_frames(event_pages, cursor, slot, heartbeat_s, max_duration_s), slot, **options)


@transaction.non_atomic_requests
@require_GET
@without_waiting_for_owner()
def job_status(
    request: HttpRequest, job_id: int | str, *, permission: Permission = "belay.view_job_payload"
) -> HttpResponse:
    """Return a JSON object with the job's `state`, whether it has `finished`, and its `published` value.

    A job that has continued is represented by its latest continuation. `permission` is as in `event_stream`.
    The status is 503 if the job cannot be read, for example because the journal is opening.
    """
    try:
        job = _get_permitted_job(request, job_id, permission).job
        with reach.every_schema():
            value = control.get_published(job.id)
    except Unavailable as error:
        # The error names paths and processes, so the client does not get it.
        logger.warning("Could not read the status of job %s: %s", job_id, error)
        body = {"error": "The storage backend is unavailable. Try again later."}
        return JsonResponse(body, status=503, headers={"Cache-Control": "no-store", "Retry-After": "10"})
    status = _json({"state": job.state, "finished": is_terminal(job.state), "published": value})
    return HttpResponse(status, content_type="application/json", headers={"Cache-Control": "no-store"})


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
        self["X-Accel-Buffering"] = "no"  # nginx
        self._slot = slot

    def close(self) -> None:
        super().close()
        self._slot.release()


def _get_permitted_job(request: HttpRequest, job_id: int | str, permission: Permission) -> JobHandle:
    """Return the job if access is allowed. A named permission is checked first, to hide which ids exist."""
    is_trusted = isinstance(permission, str) and access.require_perm_for_job(request, permission)
    try:
        with reach.every_schema() if is_trusted else nullcontext():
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


@dataclass(slots=True)
class _Cursor:
    """What a client has received: the `seq` of its last event, and a digest of the last published value.

    The browser keeps both in its last event ID, so nothing is repeated when it reconnects.
    """

    after: int
    digest: str

    @classmethod
    def parse(cls, last_id: str) -> _Cursor | None:
        match = re.fullmatch("([0-9]{1,18})(?:-([0-9a-f]{16}))?", last_id)
        return cls(int(match[1]), match[2] or "") if match else None

    def advance(self, page: Page) -> bytes:
        """Move past a page, and return the frames for what is new in it."""
        data = b"".join(map(encode_event, page.events))
        if page.events:
            self.after = page.events[-1].seq
        if page.published:
            value = _json(page.published.payload)
            previous, self.digest = self.digest, blake2s(value, digest_size=8).hexdigest()
            if self.digest != previous:
                data += b"event: published\ndata: %s\n\n" % value
        if page.is_last:
            data += encode_end_event(page.state) + ENDED
        elif data and self.digest:
            data += f"id: {self.after}-{self.digest}\n\n".encode()
        return data


def _available_frames(handle: JobHandle, cursor: _Cursor, published: bool) -> Iterator[bytes]:
    yield RETRY
    try:
        event_pages = islice(read_available(handle, after=cursor.after, published=published), MAX_PAGES)
        while True:
            with without_waiting_for_owner():  # The view has already returned.
                page = next(event_pages, None)
            if page is None:
                return
            yield cursor.advance(page)
    except JobNotFound:  # pruned meanwhile
        yield encode_end_event(None) + ENDED
    except Unavailable:
        yield RETRY_LATER


async def _live_frames(
    event_pages: AsyncGenerator[Page],
    cursor: _Cursor,
    slot: _StreamSlot,
    heartbeat: float,
    duration: float,
) -> AsyncIterator[bytes]:
    started_at = sent_at = time.monotonic()
    try:
        # The view and the middleware have finished with the request's connections.
        await sync_to_async(lambda: release_connections(list_open()))()
        yield RETRY
        async with aclosing(event_pages):
            while True:
                with without_waiting_for_owner():  # The view has already returned.
                    page = await anext(event_pages, None)
                if page is None:
                    return
                if (data := cursor.advance(page)) or time.monotonic() - sent_at >= heartbeat:
                    sent_at = time.monotonic()
                    yield data or HEARTBEAT
                if time.monotonic() - started_at >= duration:
                    return
    except JobNotFound:
        yield encode_end_event(None) + ENDED
    except Unavailable:
        yield RETRY_LATER
    finally:
        slot.release()


def encode_event(event: Event) -> bytes:
    return b"id: %d\ndata: %s\n\n" % (event.seq, _json(event.payload))


def encode_end_event(state: str | None) -> bytes:
    """Encode the ``end`` event with the job's final state, which is ``None`` if the job was pruned."""
    return b"event: end\ndata: %s\n\n" % _json({"state": state})


def _json(value: JSON) -> bytes:
    # ASCII output has no line separators, which would break the frame, and no lone surrogates.
    return json.dumps(value, ensure_ascii=True, separators=(",", ":"), default=_json_default).encode("ascii")


def _json_default(value: object) -> JSON:
    return value.as_json() if isinstance(value, Opaque) else str(value)
