"""Helpers that submit admin actions and read the resulting pages."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any

from django.contrib.auth.models import Permission
from django.contrib.messages import get_messages
from django.test import Client
from django.urls import reverse

from django_belay.contract import envelope
from django_belay.contract.job import NewJob
from django_belay.contract.names import spawn_step
from django_belay.contract.outcome import Failed
from django_belay.storage.base import NewStep
from tests.app import jobs
from tests.integration.manual_worker import run as finish_next
from tests.integration.manual_worker import storage
from tests.project_kind import User


def act(client: Client, action: str, **data: Any) -> Any:
    """POST to a job action's URL."""
    return client.post(reverse("admin:belay_job_act", args=[action]), data)


def page_text(page: Any) -> str:
    """Return a response's text without tags or line breaks."""
    return " ".join(re.sub(r"<[^>]+>", " ", page.content.decode()).split())


def button_labels(page: Any) -> tuple[str, str]:
    """Return the labels of a confirmation page's submit button and back link."""
    match = re.search(r'class="default" value="([^"]*)">\s*<a[^>]*>([^<]*)</a>', page.content.decode())
    assert match, page_text(page)
    return match[1], match[2]


def signed_state(page: Any) -> str:
    """Return the signed state in a confirmation or progress page."""
    match = re.search(r'name="run" value="([^"]+)"', page.content.decode())
    assert match, page_text(page)
    return match[1]


def finish_action(client: Client, action: str, page: Any) -> tuple[list[str], int]:
    """Submit progress pages until the action finishes. Return its messages and the number of requests."""
    requests = 0
    while page.status_code == 200:
        page = act(client, action, run=signed_state(page))
        requests += 1
        assert requests < 2_000, page_text(page)
    assert page.status_code == 302
    return [str(message) for message in get_messages(page.wsgi_request)], requests


def confirm(client: Client, action: str, page: Any, **data: Any) -> list[str]:
    """Confirm an action, run it to completion and return its messages."""
    return finish_action(client, action, act(client, action, run=signed_state(page), **data))[0]


def run_action(client: Client, action: str, *ids: int, **data: Any) -> list[str]:
    """Run an action on the given jobs, including its confirmation, and return its messages."""
    return confirm(client, action, act(client, action, ids=ids), **data)


def user_with(*codenames: str, name: str = "staff") -> Client:
    """Return a client logged in as a new staff user with the given permissions."""
    user = User.objects.create_user(name, is_staff=True)
    user.user_permissions.set(
        Permission.objects.filter(content_type__app_label="belay", codename__in=codenames)
    )
    client = Client()
    client.force_login(user)
    return client


def insert(**fields: Any) -> int:
    """Insert a job directly into storage and return its ID."""
    job = NewJob(**{"kind": "belay_testapp.echo", "input": {"value": 1}, **fields})
    (inserted,) = storage().insert_jobs([job], now=datetime.now(UTC))
    return inserted.job_id


def insert_child(parent_id: int) -> int:
    """Insert a child job with its parent's record of it, and return its ID."""
    job_id = insert(parent_id=parent_id)
    record = NewStep(name=spawn_step(str(job_id)), value=envelope.encode([job_id]))
    storage().put_step(parent_id, record, now=datetime.now(UTC))
    return job_id


def make_failed_job() -> int:
    """Create a failed job and return its ID."""
    job = jobs.echo.enqueue(1)
    finish_next(Failed(error={"error": "boom"}))
    return job.id
