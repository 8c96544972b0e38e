"""Hidden arguments, a fork after a timeout and a job's two approval requests, in a browser."""

import asyncio

import pytest
from django.contrib.auth.models import Permission, User
from django.views.decorators.debug import sensitive_variables

from django_belay import approvals, client, job
from django_belay.inspection.waiting import wait_for_index
from tests.browser.conftest import drain_in_thread

pytestmark = pytest.mark.django_db(transaction=True)


@job(kind="outcomes.pay", unique=lambda email: f"pay-{email}")
@sensitive_variables("card")
def pay(ctx, email: str, card: str) -> None:
    ctx.wait_signal("paid", scope=f"order-{email}", timeout=0)


@job(kind="outcomes.sign")
async def sign() -> None:
    await asyncio.gather(approvals.arequest("Legal?"), approvals.arequest("Finance?"))


def test_timed_out_job_hides_its_arguments_and_is_forked_from_its_wait(open_tab):
    job_id = pay.enqueue("jane@example.com", "4242 4242").id
    drain_in_thread()
    wait_for_index()
    path = f"/admin/belay/job/{job_id}/change/"
    viewer = User.objects.create_user("viewer", is_staff=True)
    viewer.user_permissions.add(Permission.objects.get(codename="view_job"))
    assert "jane@" not in open_tab(viewer).open(path).content()

    page = open_tab().open(path)
    assert "jane@" in page.content()
    assert "4242 4242" not in page.content()
    page.get_by_role("button", name="Fork from “Wait for signal paid”").click()
    assert page.get_by_label("Run again from").input_value() == "$await:paid:1"
    with page.expect_navigation():
        page.locator("input.default").click()
    assert [one.job.input["card"] for one in client.list_jobs(kind="outcomes.pay")] == ["4242 4242"] * 2


def test_second_request_stays_after_the_first_is_answered(open_tab):
    sign.enqueue()
    drain_in_thread()
    wait_for_index()
    page, stale = (open_tab().open("/admin/belay/approval/") for _ in range(2))
    page.get_by_role("article", name="Legal?").get_by_role("button", name="Approve").click()
    page.get_by_text("Approved request").wait_for()
    page.get_by_role("article", name="Finance?").wait_for()
    stale.get_by_role("article", name="Legal?").get_by_role("button", name="Reject").click()
    stale.get_by_text("operator has already approved this request.").wait_for()
