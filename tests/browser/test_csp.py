"""The admin under a policy of nonces. The browser reports whatever it blocks, which fails the test."""

import pytest

from django_belay import Batch
from django_belay.inspection.waiting import wait_for_index
from tests.admin.csp_helpers import nonces  # noqa: F401 - a fixture
from tests.app import jobs

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("nonces")]

LISTS = ("overview", "job", "failure", "history", "approval", "workflowlist", "queue", "cron")


def test_pages_load_and_an_action_runs(tab):
    batch = Batch(jobs.summarise)
    batch.add_many(jobs.echo, [{"value": 1}])
    workflow_id, job_id = batch.enqueue().id, jobs.echo.enqueue(1).id
    wait_for_index()
    paths = [f"{name}/" for name in LISTS]
    paths += ["job/add/", "cron/add/", "queue/mail/change/", f"job/workflow/?id={workflow_id}"]
    for path in *paths, f"job/{job_id}/change/":
        page = tab.open(f"/admin/belay/{path}")
        assert page.evaluate(
            "[...document.querySelectorAll('link[rel=stylesheet]')].every(one => one.sheet)"
        ), path
    page.get_by_role("button", name="Cancel", exact=True).click()
    page.get_by_role("button", name="Cancel 1 job").click()
    page.get_by_text("1 job was cancelled.").wait_for()
