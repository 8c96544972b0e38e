"""Without ``USE_TZ``, models hold local times. On 1 November 2026, New York repeats the hour from 01:00."""

from __future__ import annotations

import io
from datetime import UTC, datetime, timedelta

import pytest
from django.core.management import call_command
from django.urls import reverse

from django_belay.testing import simulated_time
from tests.admin.helpers import act, confirm, page_text
from tests.app import jobs

pytestmark = pytest.mark.django_db

#: 01:50 local time, ten minutes before the clocks go back.
BEFORE = datetime(2026, 11, 1, 5, 50, tzinfo=UTC)


def test_job_that_is_due_at_an_earlier_local_time_is_still_scheduled(admin_client):
    with simulated_time(BEFORE):
        job_id = jobs.echo.using(run_after=timedelta(minutes=20)).enqueue(1).id
        for url in reverse("admin:belay_job_changelist"), reverse("admin:belay_job_change", args=[job_id]):
            page = admin_client.get(url)
            assert "in 20 min" in page_text(page)
            assert '<time datetime="2026-11-01T01:10:00-05:00"' in page.content.decode()
        call_command("belay_jobs", "show", job_id, stdout=(output := io.StringIO()))
    assert "2026-11-01T06:10:00Z (in 20 min)" in output.getvalue()


def test_action_includes_a_job_that_was_enqueued_at_a_later_local_time(admin_client):
    with simulated_time(BEFORE) as clock:
        handle = jobs.echo.using(run_after=timedelta(days=1)).enqueue(1)
        clock.advance(timedelta(minutes=20))
        confirm(admin_client, "cancel", act(admin_client, "cancel", query="state=ready"))
    assert handle.refresh().state == "cancelled"
