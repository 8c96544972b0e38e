"""Finishing a failed job from its page."""

import pytest

from django_belay import client
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import do, done
from tests.integration.commands.advice_helpers import child, give_up, order, start

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("restore_registry")]


@pytest.fixture(autouse=True)
def reset():
    done.clear()
    programs.failures.clear()


def open_job(tab, handle):
    return tab.open(f"/admin/belay/job/{handle.id}/change/")


def test_job_continues_after_its_compensations(tab):
    page = open_job(tab, give_up(order))
    buttons = page.get_by_role("group", name="Actions")
    assert buttons.get_by_role("button").all_text_contents() == [
        "Continue after compensations",
        "Fork from do#1",
    ]
    assert buttons.locator(".default").count() == 0
    tab.assert_accessible()
    page.get_by_role("button", name="Continue after compensations").click()
    page.get_by_text("Continue only if").wait_for()
    page.wait_for_load_state()
    assert page.get_by_text("When it stopped, it ran do.").is_visible()
    tab.assert_accessible()
    page.get_by_role("button", name="Retry 1 job").click()
    page.get_by_text("1 job was retried.").wait_for()
    drain()
    assert done == ["charge", "mark", "ship"]


def test_parent_is_retried_with_its_children(tab):
    page = open_job(tab, start(lambda ctx: ctx.call(child, "needed")))
    page.get_by_role("button", name="Retry with child jobs").click()
    assert page.get_by_label("Also retry failed and cancelled child jobs").is_checked()
    tab.assert_accessible()
    page.get_by_role("button", name="Retry 1 job").click()
    page.get_by_text("2 jobs were retried.").wait_for()
    drain()
    assert {handle.state for handle in client.list_jobs()} == {"succeeded"}


def test_fork_lists_its_repeats_before_it_starts(tab):
    page = open_job(tab, start(lambda ctx: [do("charge"), ctx.wait_signal("go")]))
    page.get_by_text("More actions").click()
    page.get_by_role("button", name="Fork", exact=True).click()
    page.get_by_label("Run again from").select_option("do#1")
    page.get_by_role("button", name="Fork 1 job").click()
    page.get_by_text("confirm again").wait_for()
    page.wait_for_load_state()
    assert page.locator("#belay-repeats li").all_text_contents() == [
        "step do#1 (not undone)",
        "wait for signal go",
    ]
    assert page.get_by_label("Replace the original").is_checked()
    [original] = client.list_jobs()
    tab.assert_accessible()
    page.get_by_role("button", name="Fork 1 job").click()
    page.get_by_text("Forked from", exact=True).wait_for()
    page = tab.open(f"/admin/belay/job/{original.id}/change/")
    assert page.get_by_text("has replaced it, so it cannot be retried").is_visible()
    assert page.get_by_role("link", name="Open job").is_visible()
