"""Payloads in less obvious places, such as error details, invalid schedules and signals."""

from __future__ import annotations

import re
from html import unescape

import pytest
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from django_belay import client as belay
from django_belay.contract.outcome import Failed
from django_belay.inspection.waiting import wait_for_index
from django_belay.storage.base import CronRow
from tests.admin.helpers import user_with
from tests.admin.test_changelist import insert
from tests.integration.manual_worker import run, storage

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("key", ["omitted", "attempt", "error", "type", "reason", "detail", "traceback"])
def test_error_fields_require_payload_permission(admin_client: Client, key: str) -> None:
    job = belay.enqueue_job("belay_testapp.echo", {"value": 1})
    run(Failed(error={"error": "x", key: "a value to hide"}))
    wait_for_index()
    viewer = user_with("view_job")
    for page in ("change", "progress", "history", "tree"):
        response = viewer.get(reverse(f"admin:belay_job_{page}", args=[job.id]))
        assert response.status_code == 200
        assert "a value to hide" not in response.content.decode()
    assert "a value to hide" not in viewer.get(reverse("admin:belay_job_changelist")).content.decode()


def test_schedule_error_does_not_leak_payload() -> None:
    row = CronRow(
        name="broken",
        expression="@daily",
        kind="belay_testapp.echo",
        input={"value": 1},
        opts={"meta": ["a value to hide"]},  # Invalid, because meta must be an object.
    )
    storage().put_cron(row, now=timezone.now())
    wait_for_index()
    viewer = user_with("view_cron", "view_job")
    for page in (
        reverse("admin:belay_cron_change", args=["broken"]),
        reverse("admin:belay_cron_changelist"),
        reverse("admin:belay_overview"),
    ):
        text = viewer.get(page).content.decode()
        assert "broken" in text
        assert "a value to hide" not in text


def test_full_signal_link_quotes_scope_and_name(admin_client: Client) -> None:
    job_id = insert({"workflow_id": "night run 100%", "wf_name": "a"})[0]
    storage().put_signal("wf:night run 100%", "go now", "x" * 10_000, now=timezone.now())
    wait_for_index()
    page = admin_client.get(reverse("admin:belay_job_change", args=[job_id])).content.decode()
    match = re.search(r'href="([^"]*of=signal[^"]*)"', page)
    assert match
    assert admin_client.get(unescape(match[1])).content.decode() == "x" * 10_000
