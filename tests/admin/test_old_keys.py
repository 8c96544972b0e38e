"""The admin says to check with the service if an unanswered call has an idempotency key that is more than a day old."""

import pytest

from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.admin.detail_helpers import read
from tests.admin.helpers import act, confirm, page_text, signed_state
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import later
from tests.integration.commands.old_keys_helpers import LATE, WARNING, payment

clock = programs.clock


@pytest.fixture
def failed():
    handles = [payment.enqueue() for _ in range(3)]
    drain()
    wait_for_index()
    return handles


@pytest.mark.release
def test_page_and_confirmations_warn_after_a_day(admin_client, clock, failed):
    def list_warnings():
        pages = [
            act(admin_client, "retry", ids=failed[0].id),
            act(admin_client, "rerun", ids=failed[0].id),
            act(admin_client, "retry", query="state=failed"),
            act(admin_client, "dismiss", ids=failed[0].id),
        ]
        return [WARNING in text for text in (read(admin_client, failed[0].id), *map(page_text, pages))]

    assert not any(list_warnings())
    clock.advance(LATE)
    assert list_warnings() == [True, True, True, True, False]


@pytest.mark.first_case
@pytest.mark.parametrize("is_ticked", [False, True])
def test_group_resumes_the_named_jobs_only_with_the_checkbox(admin_client, clock, failed, is_ticked):
    recent = later.enqueue("x")
    recent.freeze()
    assert not act(admin_client, "retry", query="state=failed").context["form"].fields
    for handle in failed[:2]:
        handle.retry()
        handle.freeze()
    clock.advance(LATE)
    wait_for_index()
    page = act(admin_client, "unfreeze", query="state=frozen")
    [warning] = page.context["warnings"]
    assert [f">{handle.id}<" in warning for handle in failed] == [True, True, False]
    assert (page.context["title"], bool(page.context["form"]["confirm"].value())) == ("Unfreeze 1 job", False)
    messages = confirm(admin_client, "unfreeze", page, **({"confirm": "on"} if is_ticked else {}))
    assert messages[0] == ("3 jobs were unfrozen." if is_ticked else "1 job was unfrozen.")
    assert ("2 jobs were skipped" in messages[-1]) is not is_ticked


def test_checkbox_is_required_if_nothing_would_change_without_it(admin_client, clock, failed):
    clock.advance(LATE)
    page = act(admin_client, "retry", ids=failed[0].id)
    assert page.context["title"] == "Retry 1 job"
    page = act(admin_client, "retry", run=signed_state(page))
    assert (list(page.context["form"].errors), failed[0].refresh().state) == (["confirm"], "failed")
    assert confirm(admin_client, "retry", page, confirm="on") == ["1 job was retried."]


def test_partial_plan_offers_no_checkbox(admin_client, clock, failed, monkeypatch):
    monkeypatch.setattr("django_belay.admin.actions.views.MAX_PLANNED", 2)
    clock.advance(LATE)
    page = act(admin_client, "retry", query="state=failed")
    assert "confirm" not in page.context["form"].fields
    assert "3 jobs were skipped" in confirm(admin_client, "retry", page)[-1]
