"""Helpers that ``test_sse.py`` shares with other test modules."""

from __future__ import annotations

from typing import Any

from django.http import StreamingHttpResponse
from django.test import RequestFactory

from django_belay.contrib.sse import event_stream
from django_belay.handles import JobHandle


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
