"""The counts on the navigation tabs."""

from __future__ import annotations

import re

import pytest
from django.db import OperationalError
from django.test import Client
from django.urls import reverse

from django_belay import approvals, client
from django_belay.admin import tabs
from django_belay.contract.outcome import Failed
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import JobQuerySet
from tests.admin.approvals_helpers import start
from tests.admin.helpers import user_with
from tests.app import jobs
from tests.integration.manual_worker import park, run

pytestmark = pytest.mark.django_db


def get_counts(browser: Client) -> dict[str, str]:
    wait_for_index()
    response = browser.get(reverse("admin:belay_queue_changelist"))
    assert response.status_code == 200
    return dict(re.findall(r'>(\w+) <span class="belay-count">(.*?)<', response.content.decode()))


def fail() -> int:
    jobs.echo.enqueue(1)
    return run(Failed(error={"error": "no answer"})).id


def test_tabs_count_what_needs_attention(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    assert get_counts(admin_client) == {}
    failed = [fail() for _ in range(4)]
    client.dismiss(failed[0])
    approvals.reject(start(1, 2, 3)[0], by="Ada")
    assert get_counts(admin_client) == {"Failures": "3", "Approvals": "2"}
    monkeypatch.setattr(tabs, "MAX_EXAMINED", 1)
    assert get_counts(admin_client) == {"Failures": "1+", "Approvals": "1+"}


def test_other_waits_are_not_counted_as_approvals(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs.echo.enqueue(1)
    park("paid")
    assert get_counts(admin_client) == {}
    monkeypatch.setattr(tabs, "MAX_EXAMINED", 0)
    assert get_counts(admin_client) == {"Approvals": "0+"}


def test_counts_require_the_permission_to_view_jobs() -> None:
    fail()
    assert get_counts(user_with("view_queue")) == {}


def test_page_renders_if_a_count_fails(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_error(self: JobQuerySet) -> None:
        raise OperationalError("database is locked")

    fail()
    monkeypatch.setattr(JobQuerySet, "count", raise_error)
    assert get_counts(admin_client) == {}
