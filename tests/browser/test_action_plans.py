"""A confirmation page says what its action will do, and the result and the history agree with it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry

from django_belay import client, job, queues, step
from django_belay.admin.actions import progress
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from tests.admin.helpers import make_failed_job
from tests.app import jobs
from tests.browser.conftest import AdminTab, drain_in_thread
from tests.integration.manual_worker import claim

pytestmark = pytest.mark.django_db(transaction=True)

released: list[None] = []


@pytest.fixture(autouse=True)
def clear_released() -> Iterator[None]:
    yield
    released.clear()


@step
def release() -> None:
    released.append(None)


@step(undo=release)
def reserve() -> None:
    pass


@job(kind="plans.guest")
def guest(ctx: Any) -> None:
    ctx.wait_signal("arrived")


@job(kind="plans.booking", max_attempts=1)
def booking(ctx: Any, has_guest: bool = False, is_declined: bool = False) -> None:
    reserve()
    if is_declined:
        ctx.fail("Declined.")
    if has_guest:
        ctx.spawn("guest", guest)
    ctx.wait_signal("paid")


def start(count: int = 1, **arguments: bool) -> list[int]:
    ids = [booking.enqueue(**arguments).id for _ in range(count)]
    drain_in_thread(with_scheduled=False)
    return ids


def enqueue_cleanups() -> None:
    """Let a worker enqueue the cleanup jobs of cancelled jobs, without running them."""
    queues.pause("default")
    drain_in_thread(with_scheduled=False)
    queues.resume("default")


def select_all(tab: AdminTab, action: str, query: str = "", *, every_page: bool = False) -> Any:
    wait_for_index()
    page = tab.open(f"/admin/belay/job/?{query}")
    page.locator("#action-toggle").check()
    if every_page:
        page.get_by_role("button", name="Select all").click()
    page.locator("select[name=action]").select_option(action)
    page.get_by_role("button", name="Go").click()
    page.wait_for_selector("#changelist", state="detached")
    return page


def press(page: Any, label: str) -> None:
    """Press a button on a job's page, which may be among the folded ones."""
    page.locator("details:has(.belay-actions)").evaluate_all("all => all.forEach(one => one.open = true)")
    page.get_by_role("button", name=label, exact=True).click()


def submit(page: Any, label: str, result: str) -> None:
    page.get_by_role("button", name=label, exact=True).click()
    page.get_by_text(result).first.wait_for()


def test_repeated_cancel_counts_the_undos_and_spares_the_cleanups(tab: AdminTab) -> None:
    start(2)
    page = select_all(tab, "cancel", "state=unfinished")
    page.get_by_text("2 compensations will run").wait_for()
    submit(page, "Cancel 2 jobs", "2 jobs were cancelled.")
    assert page.url.endswith("/job/?state=unfinished")
    enqueue_cleanups()
    jobs.echo.enqueue(1)
    page = select_all(tab, "cancel", "state=unfinished")
    page.locator("#belay-skipped", has_text="2 jobs will be skipped").wait_for()
    tab.assert_accessible()
    submit(page, "Cancel 1 job", "2 jobs were skipped")
    drain_in_thread()
    assert len(released) == 2


def test_cleanup_is_cancelled_from_its_own_page_after_a_warning(tab: AdminTab) -> None:
    [job_id] = start()
    client.cancel(job_id)
    enqueue_cleanups()
    [cleanup] = client.list_jobs(states=["ready"])
    wait_for_index()
    page = tab.open(f"/admin/belay/job/{cleanup.id}/change/")
    press(page, "Cancel")
    page.get_by_text(f"The cleanup of job {job_id} is unfinished").wait_for()
    submit(page, "Cancel 1 job", "1 job was cancelled.")


def test_cancel_counts_the_children_that_continue(tab: AdminTab) -> None:
    [job_id] = start(has_guest=True)
    wait_for_index()
    page = tab.open(f"/admin/belay/job/{job_id}/change/")
    press(page, "Cancel")
    page.get_by_text("1 unfinished child job will continue.").wait_for()
    page.get_by_role("link", name="No, go back").click()
    page.wait_for_url("**/change/")
    press(page, "Cancel with descendants")
    submit(page, "Cancel 2 jobs, including descendants", "2 jobs were cancelled.")


def test_run_now_ends_a_wait_only_from_the_jobs_page(tab: AdminTab) -> None:
    [job_id] = start()
    page = select_all(tab, "run_now")
    page.get_by_text(f"1 job will be skipped: {job_id}.").wait_for()
    assert page.locator(".submit-row").count() == 0
    press(tab.open(f"/admin/belay/job/{job_id}/change/"), "Run now")
    page.get_by_text("may then fail and have its work undone").wait_for()
    submit(page, "Run 1 job now", "1 job is due now.")
    drain_in_thread()
    assert (client.get(job_id).state, len(released)) == ("failed", 1)


def test_failures_does_not_promise_to_retry_a_job_that_was_undone(tab: AdminTab) -> None:
    [job_id] = start(is_declined=True)
    wait_for_index()
    page = tab.open("/admin/belay/failure/")
    page.get_by_label("Select all groups").check()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text(f"1 job will be skipped: {job_id}. Completed work may have been undone.").wait_for()
    assert page.get_by_role("heading", name="Retry 0 jobs").is_visible()
    assert page.locator(".submit-row").count() == 0


def test_dropped_response_changes_neither_the_result_nor_the_history(
    tab: AdminTab, monkeypatch: pytest.MonkeyPatch
) -> None:
    dropped: list[Any] = []

    def drop_once(route: Any) -> None:
        if dropped or "x-belay-run" not in route.request.headers:
            route.continue_()
        else:
            dropped.append(route.fetch())
            route.fulfill(body="")

    monkeypatch.setattr(progress, "REQUEST_S", 0.0)
    ids = jobs.echo.enqueue_many([{"value": n} for n in range(1_300)]).ids
    page = select_all(tab, "freeze", "state=ready", every_page=True)
    page.route("**/act/freeze/", drop_once)
    submit(page, "Freeze 1,300 jobs", "The action was interrupted.")
    submit(page, "Continue", "1,300 jobs were frozen.")
    page.wait_for_url("**/job/?state=ready")
    assert page.get_by_text("skipped").count() == 0
    assert Job.objects.filter(state="paused").count() == 1_300
    assert Counter(map(int, LogEntry.objects.values_list("object_id", flat=True))) == Counter(ids)


def test_history_of_a_running_job_says_that_cancellation_was_requested(tab: AdminTab) -> None:
    job_id = jobs.echo.enqueue(1).id
    claim()
    submit(select_all(tab, "cancel"), "Cancel 1 job", "Cancellation was requested for 1 running job.")
    history = tab.open(f"/admin/belay/job/{job_id}/history/").locator("#change-history").inner_text()
    assert ("Cancellation requested." in history, "Cancelled." in history) == (True, False)


def test_filter_survives_an_action_on_a_jobs_page(tab: AdminTab) -> None:
    job_id = make_failed_job()
    wait_for_index()
    page = tab.open("/admin/belay/job/?state=failed")
    page.locator("#result_list").get_by_role("link", name=str(job_id), exact=True).click()
    page.wait_for_url("**/change/*")
    press(page, "Retry")
    submit(page, "Retry 1 job", "1 job was retried.")
    page.get_by_role("link", name="List", exact=True).click()
    page.wait_for_url("**/job/?state=failed")
