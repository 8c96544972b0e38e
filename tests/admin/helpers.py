"""What the tests of actions have in common: pressing the buttons of their pages."""

from __future__ import annotations

import re
from typing import Any

from django.contrib.auth.models import Permission, User
from django.contrib.messages import get_messages
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Failed
from tests.app import jobs
from tests.integration.manual_worker import run as end_next
from tests.integration.manual_worker import storage


def act(client: Client, action: str, **data: Any) -> Any:
    """Post to an action's address."""
    return client.post(reverse("admin:belay_job_act", args=[action]), data)


def text_of(page: Any) -> str:
    """A page in one line, without its tags."""
    return " ".join(re.sub(r"<[^>]+>", " ", page.content.decode()).split())


def choices(page: Any) -> tuple[str, str]:
    """What the button of a question and the link beside it say."""
    found = re.search(r'class="default" value="([^"]*)">\s*<a[^>]*>([^<]*)</a>', page.content.decode())
    assert found, text_of(page)
    return found[1], found[2]


def signed(page: Any) -> str:
    """The run that a page goes on with."""
    found = re.search(r'name="run" value="([^"]+)"', page.content.decode())
    assert found, text_of(page)
    return found[1]


def go_on(client: Client, action: str, page: Any) -> tuple[list[str], int]:
    """Press the button until all is done; what is reported, and how many requests it took."""
    requests = 0
    while page.status_code == 200:
        page = act(client, action, run=signed(page))
        requests += 1
    assert page.status_code == 302
    return [str(message) for message in get_messages(page.wsgi_request)], requests


def confirm(client: Client, action: str, page: Any, **given: Any) -> list[str]:
    """Confirm an action and see it through; what is reported."""
    return go_on(client, action, act(client, action, run=signed(page), **given))[0]


def do(client: Client, action: str, *ids: int, **given: Any) -> list[str]:
    """Choose jobs by id, confirm, see it through; what is reported."""
    return confirm(client, action, act(client, action, ids=ids), **given)


def user_with(*codenames: str, name: str = "somebody") -> Client:
    """Somebody of the staff with these permissions."""
    user = User.objects.create_user(name, is_staff=True)
    user.user_permissions.set(
        Permission.objects.filter(content_type__app_label="belay", codename__in=codenames)
    )
    client = Client()
    client.force_login(user)
    return client


def insert(**facts: Any) -> int:
    """A job as any SDK may write it."""
    job = NewJob(**{"kind": "belay_testapp.echo", "input": {"value": 1}, **facts})
    (answer,) = storage().insert_jobs([job], now=timezone.now())
    return answer.job_id


def failed() -> int:
    """A job that has failed."""
    job = jobs.echo.enqueue(1)
    end_next(Failed(error={"error": "boom"}))
    return job.id
