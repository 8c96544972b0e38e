"""Read-only access to jobs, queues and schedules."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from django.test import Client
from django.urls import reverse

from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import CronRow
from tests.app import jobs
from tests.integration.manual_worker import run, storage

pytestmark = pytest.mark.django_db


def test_viewer_can_list_and_search_jobs(viewer: Client) -> None:
    job = jobs.echo.enqueue("a payload to hide")
    listing = reverse("admin:belay_job_changelist")
    for query in ("", f"?q={job.id}", "?q=belay_testapp.echo"):
        assert b"belay_testapp.echo</bdi>" in viewer.get(listing + query).content
    assert b"belay_testapp.echo</bdi>" not in viewer.get(listing + "?q=belay_testapp.other").content


def test_input_and_result_require_payload_permission(viewer: Client, admin_client: Client) -> None:
    job = jobs.echo.enqueue("a payload to hide")
    run(Succeeded(b'"<b>a result to hide</b>"'))
    page = reverse("admin:belay_job_change", args=[job.id])
    hidden, visible = viewer.get(page).content.decode(), admin_client.get(page).content.decode()
    assert "a payload to hide" not in hidden
    assert "a result to hide" not in hidden
    assert "a payload to hide" in visible
    assert "&lt;b&gt;a result to hide" in visible


@pytest.mark.parametrize(
    "query", ["input__value__startswith=a", "meta=1", "errors__0__error=x", "result__isnull=1"]
)
def test_payload_lookups_require_payload_permission(viewer: Client, admin_client: Client, query: str) -> None:
    listing = f"{reverse('admin:belay_job_changelist')}?{query}"
    assert viewer.get(listing).status_code == 400
    assert admin_client.get(listing).status_code == 200


def test_jobs_cannot_be_edited_or_deleted(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    assert (
        admin_client.post(reverse("admin:belay_job_change", args=[job.id]), {"state": "failed"}).status_code
        == 403
    )
    assert (
        admin_client.post(reverse("admin:belay_job_delete", args=[job.id]), {"post": "yes"}).status_code
        == 403
    )
    assert job.refresh().state == "ready"


@pytest.mark.parametrize("name", ["queue", "cron"])
def test_runtime_rows_have_pages(admin_client: Client, name: str) -> None:
    now = datetime.now(UTC)
    storage().put_queue("ai", {}, now=now)
    cron = CronRow(name="ai", expression="@daily", kind="x", input={}, opts={})
    storage().put_cron(cron, now=now)
    assert admin_client.get(reverse(f"admin:belay_{name}_changelist")).status_code == 200
    assert admin_client.get(reverse(f"admin:belay_{name}_change", args=["ai"])).status_code == 200
