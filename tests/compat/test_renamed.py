"""Released names that the recorded APIs do not list."""

from datetime import UTC, datetime

import pytest
from django.core.exceptions import PermissionDenied
from django.db import router

from django_belay import routers
from django_belay.contrib import health, sse
from django_belay.handles import Event


def test_require_watcher(rf):
    request = rf.get("/", headers={"Authorization": "Bearer secret"})
    health.require_watcher(request=request, token="secret")
    with pytest.raises(PermissionDenied):
        health.require_watcher(request, "another")


def test_event_stream_frames():
    event = Event(job_id=1, seq=7, payload={"done": 2}, inserted_at=datetime.now(UTC))
    assert sse.frame_of(event=event) == b'id: 7\ndata: {"done":2}\n\n'
    assert sse.end_frame(state=None) == b'event: end\ndata: {"state":null}\n\n'
    assert sse.COME_AGAIN == b"retry: 10000\n\n"


def test_install_prepends_the_router_once(settings):
    settings.DATABASE_ROUTERS = []
    for _ in range(2):
        with pytest.deprecated_call(match="DATABASE_ROUTERS"):
            routers.install()
    assert [type(installed) for installed in router.routers] == [routers.BelayRouter]
