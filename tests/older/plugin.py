"""What every test in the older project starts and ends with. ``tests/conftest.py`` loads this plugin."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any
from unittest import mock

import pytest
from django.conf import settings
from django.test import Client
from django.utils import translation

from django_belay.storage.base import NodeRow
from tests.integration.manual_worker import storage
from tests.older.pages import check_page

#: How many of a test's last pages are opened again in German.
MAX_REPEATED_PAGES = 3
#: These tests need a storage without workers.
WITHOUT_WORKER = ("test_export_and_import",)


@pytest.fixture(autouse=True)
def _activate_english() -> Iterator[None]:
    """The tests assert English text."""
    with translation.override("en"):
        yield


def send_heartbeat() -> None:
    """Record the heartbeat of an idle worker that serves every queue and knows every kind."""
    now, facts = datetime.now(UTC), {"queues": {"default": 10, "mail": 5, "ai": 5}, "running": 0, "free": 20}
    storage().heartbeat(
        NodeRow(incarnation="older:1", node="older", started_at=now, beat_at=now, claimed_at=now, facts=facts)
    )


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Iterator[None]:
    """Run a test beside a worker's heartbeat, and then open its last pages again in the site's language."""
    if pyfuncitem.get_closest_marker("django_db") and pyfuncitem.name not in WITHOUT_WORKER:
        send_heartbeat()
    clients: dict[str, Client] = {}
    get = Client.get

    def record(client: Client, *args: Any, **kwargs: Any) -> Any:
        page = get(client, *args, **kwargs)
        url = page.wsgi_request.get_full_path()
        clients.pop(url, None)
        if page.status_code == 200 and not page.streaming:
            clients[url] = client
        return page

    with mock.patch.object(Client, "get", record):
        result = yield
    with translation.override(settings.LANGUAGE_CODE):
        for url, client in list(clients.items())[-MAX_REPEATED_PAGES:]:
            page = client.get(url)
            if not 300 <= page.status_code < 500:  # The test may have removed the job or a permission since.
                check_page(page)
    return result
