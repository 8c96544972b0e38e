"""The pages of a job whose exception handler called a step."""

import pytest
from django.urls import reverse

from django_belay import step
from django_belay.contract.outcome import Failed
from tests.admin.helpers import act, confirm, insert, page_text
from tests.integration.api import accidents, forced_retry_helpers, programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.forced_retry_helpers import deliver
from tests.integration.api.programs import fail_once, finish, start
from tests.integration.manual_worker import run

pytestmark = pytest.mark.release

clock, fail = programs.clock, forced_retry_helpers.fail


def read_page(client, job_id):
    return page_text(client.get(reverse("admin:belay_job_change", args=[job_id])))


def test_failed_call_runs_again_from_the_jobs_page(admin_client, fail):
    handle = fail(lambda: deliver())
    text = read_page(admin_client, handle.id)
    assert ("handler called do#2" in text, "Run the failed call again" in text, "undone" in text) == (
        True,
        True,
        False,
    )
    assert "An exception handler called step" in page_text(act(admin_client, "retry", query="state=failed"))
    page = act(admin_client, "rerun", ids=[handle.id])
    assert "handler called do#2" in page_text(page)
    assert confirm(admin_client, "rerun", page)[-1] == "1 job was retried."
    assert finish(handle) == "succeeded"
    assert "handler called do#2" not in read_page(admin_client, handle.id)


def test_frozen_job_offers_the_same_action(admin_client):
    handle = accidents.run(lambda: (accidents.charge(), deliver()))
    assert "Run the failed call again" in read_page(admin_client, handle.id)
    page = act(admin_client, "rerun", ids=[handle.id])
    assert confirm(admin_client, "rerun", page)[-1] == "1 job was retried."
    assert finish(handle) == "succeeded"


def test_handler_with_a_child_job_offers_a_fork(admin_client):
    handle = start(
        lambda ctx: deliver(step(fail_once, max_attempts=1), lambda: ctx.call(programs.later, "x"))
    )
    text = read_page(admin_client, handle.id)
    assert ("Fork it from fail_once#2" in text, "Run the failed call again" in text) == (True, False)
    assert not act(admin_client, "rerun", ids=handle.id).context["can_start"]
    assert act(admin_client, "fork", ids=[handle.id]).context["form"].initial["step"] == "fail_once#2"
    handle.erase_payload()
    assert "was erased" in read_page(admin_client, handle.id)


def test_error_with_the_call_of_an_earlier_release_is_displayed(admin_client):
    job_id = insert()
    run(Failed(error={"error": "no route", "type": "OSError", "attempt": 1, "call": {"send#1": "0f"}}))
    assert "OSError: no route" in read_page(admin_client, job_id)
