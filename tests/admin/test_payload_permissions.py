"""Payloads in less obvious places, such as error details, invalid schedules and signals."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from html import unescape

import pytest
from django.contrib.admin.models import CHANGE, LogEntry
from django.core.management import call_command
from django.test import Client
from django.urls import reverse

from django_belay import client as belay
from django_belay.contract.outcome import Cancelled, Failed
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job, Signal
from django_belay.storage.base import CronRow
from tests.admin.changelist_helpers import insert
from tests.admin.helpers import run_action, user_with
from tests.integration.manual_worker import ack, claim, run, storage
from tests.project_kind import User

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
    storage().put_cron(row, now=datetime.now(UTC))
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
    storage().put_signal("wf:night run 100%", "go now", "x" * 10_000, now=datetime.now(UTC))
    wait_for_index()
    page = admin_client.get(reverse("admin:belay_job_change", args=[job_id])).content.decode()
    match = re.search(r'href="([^"]*of=signal[^"]*)"', page)
    assert match
    assert admin_client.get(unescape(match[1])).content.decode() == "x" * 10_000


def pages_showing(browser: Client, job_id: int, text: str) -> set[str]:
    wait_for_index()
    urls = {page: reverse(f"admin:belay_job_{page}", args=[job_id]) for page in ("change", "history", "tree")}
    urls |= {"list": reverse("admin:belay_job_changelist"), "index": reverse("admin:index")}
    return {page for page, url in urls.items() if text in browser.get(url).content.decode()}


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("action", ["cancel", "cancel_tree"])
def test_cancel_reason_is_payload(
    admin_client: Client, viewer: Client, action: str, is_running: bool
) -> None:
    job = belay.enqueue_job("belay_testapp.echo", {"value": 1})
    running = claim()[0] if is_running else None
    run_action(admin_client, action, job.id, reason="Jane is insolvent")
    assert "change" in pages_showing(admin_client, job.id, "Jane is")
    assert not pages_showing(viewer, job.id, "Jane is")
    assert LogEntry.objects.get().change_message == ("Cancellation requested." if running else "Cancelled.")
    if running:
        ack(running, Cancelled(reason="cancel_requested"))
    run_action(admin_client, "erase", job.id)
    assert not pages_showing(admin_client, job.id, "Jane is")
    assert "Jane is" not in str([*Job.objects.values(), *Signal.objects.values()])


@pytest.mark.parametrize(
    "start",
    [
        "Cancelled. Reason",
        "Cancelled through MCP. Reason",
        pytest.param("Abgebrochen. Grund", marks=pytest.mark.release),
        pytest.param("Annulé. Motif ", marks=pytest.mark.release),
        pytest.param("Annulée. Motif\xa0", marks=pytest.mark.release),
        pytest.param("İptal edildi. Neden", marks=pytest.mark.release),
    ],
)
def test_reason_that_a_released_version_logged(
    admin_client: Client, admin_user: User, viewer: Client, start: str
) -> None:
    job, other = (belay.enqueue_job("belay_testapp.echo", {"value": 1}) for _ in range(2))
    job.cancel()
    wait_for_index()
    LogEntry.objects.log_actions(admin_user.pk, Job.objects.all(), CHANGE, f"{start}: Jane is insolvent")
    assert pages_showing(admin_client, job.id, "Jane is") == {"change", "history"}
    assert not pages_showing(viewer, job.id, "Jane is")
    call_command("belay_jobs", "erase", str(job.id))
    assert dict(LogEntry.objects.values_list("object_id", "change_message")) == {
        str(job.id): start.partition(".")[0] + ".",
        str(other.id): f"{start}: Jane is insolvent",
    }
