"""The admin and MCP show a job's deadline, and ask for a new one before they resume an overdue job."""

import pytest
from django.urls import reverse

from django_belay import conf, step
from django_belay.inspection.waiting import wait_for_index
from django_belay.management.mcp_server import Tools
from django_belay.records.deadlines import get_duration
from django_belay.testing import drain
from tests.admin.detail_helpers import read
from tests.admin.helpers import act, confirm, page_text, signed_state, user_with
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import later, start

pytestmark = pytest.mark.release

clock = programs.clock


def stop(how, *deadlines):
    """Return frozen or cancelled jobs with these deadlines, two hours later."""
    handles = [later.using(deadline=deadline).enqueue("x") for deadline in deadlines]
    for handle in handles:
        getattr(handle, how)()
    conf.clock().advance(7200)
    wait_for_index()
    return handles


def describe(handle):
    duration = get_duration(handle.refresh().job.meta)
    return handle.state, duration and duration.total_seconds()


def test_page_shows_the_deadline_without_the_payload_permission(admin_client):
    overdue, plain = (reverse("admin:belay_job_change", args=[one.id]) for one in stop("freeze", "1h", None))
    for browser in admin_client, user_with("view_job"):
        assert " Deadline " in page_text(browser.get(overdue))
        assert "a frozen job is never cancelled automatically" in page_text(browser.get(overdue))
        assert "deadline" not in page_text(browser.get(plain)).lower()


@pytest.mark.parametrize(("how", "action"), [("cancel", "retry"), ("freeze", "unfreeze")])
def test_overdue_job_needs_a_deadline(admin_client, how, action):
    overdue, other = stop(how, "1h", "9h")
    assert "New deadline" not in page_text(act(admin_client, action, ids=[other.id]))
    page = act(admin_client, action, ids=[overdue.id])
    assert "New deadline" in page_text(page)
    assert "future" in page_text(act(admin_client, action, run=signed_state(page), deadline="now"))
    for blank in "", " ":
        page = act(admin_client, action, run=signed_state(page), deadline=blank)
        assert "This field is required." in page_text(page)
    confirm(admin_client, action, page, deadline="30m")
    assert describe(overdue) == ("ready", 1800)


@pytest.mark.parametrize(("deadline", "expected"), [("", ("paused", 3600)), ("none", ("ready", None))])
def test_group_skips_overdue_jobs_unless_it_is_given_a_deadline(admin_client, deadline, expected):
    overdue, other = stop("freeze", "1h", "9h")
    data = {"action": "unfreeze", "_selected_action": [overdue.id, other.id]}
    page = admin_client.post(reverse("admin:belay_job_changelist"), data)
    assert "The deadline has passed." in page_text(page)
    confirm(admin_client, "unfreeze", page, deadline=deadline)
    assert [describe(overdue), describe(other)] == [expected, ("ready", 9 * 3600)]


@step
def release():
    pass


@step(undo=release)
def hold():
    pass


@pytest.mark.parametrize("has_undo", [False, True])
def test_page_of_an_overdue_job_offers_a_retry_only_if_one_can_work(admin_client, has_undo):
    handle = start(lambda ctx: [has_undo and hold(), ctx.wait_signal("go")], deadline="1h")
    conf.clock().advance(7200)
    drain()
    wait_for_index()
    text = read(admin_client, handle.id)
    assert "Its deadline passed at" in text
    assert ("A retry needs" in text, "forked but not retried" in text) == (not has_undo, has_undo)


def test_mcp_retries_with_a_new_deadline(admin_user):
    [handle] = stop("cancel", "1h")
    assert "its deadline has passed" in Tools("admin").retry_jobs([handle.id])
    Tools("admin").retry_jobs([handle.id], deadline="30m")
    assert describe(handle) == ("ready", 1800)
