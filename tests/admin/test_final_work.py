"""The admin neither offers nor preselects a fork that repeats a call whose undo was withdrawn."""

import pytest

from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.admin.helpers import act, confirm, page_text, signed_state
from tests.admin.repair_helpers import buttons
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import done
from tests.integration.commands import advice_helpers
from tests.integration.commands import final_work_helpers as final

clock = programs.clock


def start(function):
    handle = advice_helpers.give_up(function)
    wait_for_index()
    return handle.id


@pytest.mark.release
def test_suggested_fork_keeps_the_final_call(admin_client):
    job_id = start(final.stay)
    assert buttons(admin_client, job_id)[0] == ["Fork from do#4", "Dismiss"]
    page = act(admin_client, "fork", ids=job_id)
    assert (page.context["form"]["step"].value(), page.context["form"].warnings) == ("do#4", [])
    assert confirm(admin_client, "fork", page, step="do#4", force="on") == ["1 job was forked."]
    drain()
    assert done == ["hold", "charge", "receipt", "release hold", "payout"]


@pytest.mark.parametrize("main", [final.stay, final.after_on_abort])
def test_form_does_not_start_before_the_final_call_by_itself(admin_client, main):
    page = act(admin_client, "fork", ids=start(main))
    assert page.context["form"]["step"].value() in ("do#4", "")
    assert "from the beginning" not in page_text(page)
    rejected = act(admin_client, "fork", run=signed_state(page), step="")
    assert "whose undo was withdrawn" in rejected.context["form"].non_field_errors()[0]


def test_chosen_fork_needs_the_checkbox(admin_client):
    page = act(admin_client, "fork", ids=start(final.stay), step="rent%231")
    [warning] = page.context["form"].warnings
    assert "whose undo was withdrawn" in warning
    rejected = act(admin_client, "fork", run=signed_state(page), step="rent#1")
    assert list(rejected.context["form"].errors) == ["confirm"]
    assert confirm(admin_client, "fork", page, step="rent#1", confirm="on") == ["1 job was forked."]


def test_forced_retry_names_the_final_call(admin_client):
    page = act(admin_client, "rerun", ids=start(final.after_handler))
    assert "whose undo was withdrawn" in page.context["impact"]
