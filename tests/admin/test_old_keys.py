"""The admin says to check with the service if an unanswered call has an idempotency key that is more than a day old."""

import pytest

from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.admin.detail_helpers import read
from tests.admin.helpers import act, confirm, page_text
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.commands.old_keys_helpers import LATE, WARNING, payment

clock = programs.clock


@pytest.fixture
def failed():
    handles = [payment.enqueue() for _ in range(3)]
    drain()
    wait_for_index()
    return handles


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


def test_unfreezing_names_the_jobs(admin_client, clock, failed):
    for handle in failed[:2]:
        handle.retry()
        handle.freeze()
    clock.advance(LATE)
    wait_for_index()
    page = act(admin_client, "unfreeze", query="state=frozen")
    assert "2 calls have no result" in page_text(page)
    assert [str(handle.id) in page.context["key_warning"] for handle in failed] == [True, True, False]
    assert (
        "2 jobs were skipped because calls have had no result" in confirm(admin_client, "unfreeze", page)[-1]
    )


def test_large_selection_says_what_was_not_examined(admin_client, clock, failed, monkeypatch):
    monkeypatch.setattr("django_belay.admin.actions.scope.BATCH_SIZE", 2)
    clock.advance(LATE)
    assert "Only the newest 2 jobs were examined" in page_text(
        act(admin_client, "retry", query="state=failed")
    )
