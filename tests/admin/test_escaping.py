"""HTML escaping of stored names on all admin pages."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from django.test import Client
from django.urls import reverse

from tests.integration.poison import execute, insert_job

pytestmark = [pytest.mark.django_db, pytest.mark.postgres]

HOSTILE = "\"'><script>alert(1)</script><img src=x onerror=alert(1)>{{ 7|add:7 }}"


def test_names_are_escaped_on_every_page(admin_client: Client) -> None:
    texts = dict.fromkeys(
        ("kind", "queue", "workflow_id", "cron_name", "unique_key", "partition_key"), HOSTILE
    )
    parent = insert_job(**texts, wf_name=HOSTILE)
    execute("UPDATE belay_jobs SET state = 'failed', finished_at = now() WHERE id = %s", parent)
    texts["unique_key"] += "2"
    insert_job(**texts, wf_name=HOSTILE + "2", wf_deps=[HOSTILE], state="held", parent_id=parent)
    execute("INSERT INTO belay_queues (name, opts) VALUES (%s, '{}')", HOSTILE)
    execute("INSERT INTO belay_crons (name, expression, worker) VALUES (%s, %s, %s)", *[HOSTILE] * 3)
    now = datetime.now(UTC)
    execute("INSERT INTO belay_x_nodes VALUES (%s, %s, %s, %s, %s, '[]')", HOSTILE, HOSTILE, now, now, now)
    pages = [
        (reverse("admin:belay_overview"), {}),
        (reverse("admin:belay_overview_part"), {}),
        *((reverse(f"admin:belay_{name}_changelist"), {"q": HOSTILE}) for name in ("job", "queue", "cron")),
        *((reverse(f"admin:belay_{name}_changelist"), {}) for name in ("job", "queue", "cron")),
        *((reverse(f"admin:belay_{name}_change", args=[HOSTILE]), {}) for name in ("queue", "cron")),
        *((reverse(f"admin:belay_{name}_history", args=[HOSTILE]), {}) for name in ("queue", "cron")),
        (reverse("admin:belay_job_change", args=[parent]), {"_changelist_filters": HOSTILE}),
        (reverse("admin:belay_workflowlist_changelist"), {}),
        (reverse("admin:belay_job_workflow"), {"id": HOSTILE}),
        (reverse("admin:belay_job_tree", args=[parent]), {}),
    ]
    escaped_pages = 0
    for url, query in pages:
        page = admin_client.get(url, query).content.decode()
        assert "<script>alert" not in page, url
        assert "<img src=x" not in page, url
        escaped_pages += "&lt;script&gt;alert" in page
    assert escaped_pages > len(pages) // 2
