"""Actions on jobs: who may, what is asked, what is done, what is reported."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.auth.models import Permission
from django.test import Client, RequestFactory
from django.urls import resolve, reverse
from django.utils import timezone, translation

from django_belay import client as belay
from django_belay.admin.actions.definitions import ACTIONS
from django_belay.admin.actions.views import get_action_buttons
from django_belay.admin.history import entries_since
from django_belay.contract.outcome import Succeeded
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.testing import override_belay
from tests.admin.helpers import act, choices, confirm, do, failed, insert, signed, text_of, user_with
from tests.app import jobs
from tests.integration.manual_worker import claim, park, storage
from tests.integration.manual_worker import run as end_next

pytestmark = pytest.mark.django_db


def state(job_id: int) -> str:
    return belay.get(job_id).state


def history(job_id: int) -> list[str]:
    return list(LogEntry.objects.filter(object_id=job_id).values_list("change_message", flat=True))


# -- permissions ------------------------------------------------------------------------


@pytest.mark.parametrize("name", ACTIONS)
def test_an_action_is_refused_without_its_permission(name: str) -> None:
    action = ACTIONS[name]
    ids = [failed(), jobs.echo.enqueue(1).id, jobs.echo.enqueue(1).id]
    belay.freeze(ids[2])
    before = [state(job_id) for job_id in ids]
    wait_for_index()
    others = set(Permission.objects.values_list("codename", flat=True)) - {action.permission}
    with override_belay(ADMIN_REPLAY=True):
        without = user_with(*others)
        allowed = user_with("view_job", action.permission, name="allowed")
        assert act(without, name, ids=ids).status_code == 403
        assert f'value="{name}"' not in without.get(reverse("admin:belay_job_changelist")).content.decode()
        page = act(allowed, name, ids=ids)
        assert page.status_code == 200
        assert f'value="{name}"' in allowed.get(reverse("admin:belay_job_changelist")).content.decode()
        assert act(without, name, run=signed(page)).status_code == 403
    assert [state(job_id) for job_id in ids] == before


def test_an_action_needs_to_see_jobs() -> None:
    assert act(user_with("retry_job"), "retry", ids=failed()).status_code == 403


def test_a_page_of_somebody_else_is_good_for_nothing() -> None:
    job_id = failed()
    mine, theirs = (user_with("view_job", "retry_job", name=name) for name in ("me", "they"))
    page = act(theirs, "retry", ids=job_id)
    for run in (signed(page), signed(page)[:-1], ""):
        assert "The page has expired" in text_of(mine.get(act(mine, "retry", run=run).url))
    assert state(job_id) == "failed"


def test_a_confirmation_is_good_for_its_own_action_alone(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    assert act(admin_client, "cancel", run=signed(act(admin_client, "freeze", ids=job.id))).status_code == 403
    assert state(job.id) == "ready"


def test_an_action_needs_the_pages_token(admin_user: Any) -> None:
    strict = Client(enforce_csrf_checks=True)
    strict.force_login(admin_user)
    assert act(strict, "retry", ids=failed()).status_code == 403


def test_nothing_is_done_by_following_a_link(admin_client: Client) -> None:
    job_id = failed()
    page = act(admin_client, "retry", ids=job_id)
    answer = admin_client.get(reverse("admin:belay_job_act", args=["retry"]), {"run": signed(page)})
    assert answer.status_code == 302
    assert state(job_id) == "failed"


# -- asking -----------------------------------------------------------------------------


def test_the_question_counts_what_will_happen_and_what_will_not(admin_client: Client) -> None:
    ids = [failed(), failed(), jobs.echo.enqueue(1).id]
    wait_for_index()
    page = text_of(act(admin_client, "retry", ids=ids))
    assert "Retry 2 jobs" in page
    assert "failed 2 Runs again" in page
    assert "ready 1 Skipped" in page
    assert do(admin_client, "retry", *ids) == [
        "2 jobs were retried.",
        "1 job was skipped because its state is “ready”.",
    ]


def test_no_button_can_be_taken_for_the_way_back(admin_client: Client) -> None:
    ids = [failed(), jobs.echo.enqueue(1).id, jobs.echo.enqueue(1).id]
    belay.freeze(ids[2])
    wait_for_index()
    with override_belay(ADMIN_REPLAY=True):
        for name in ACTIONS:
            button, back = choices(act(admin_client, name, ids=ids))
            assert re.search(r"\b[123] jobs?\b", button), button
            assert back == "No, go back"
    with translation.override("de"):
        german = choices(act(admin_client, "cancel", ids=ids))
    assert german == ("2 Jobs abbrechen", "Nein, zurück")


def test_where_nothing_can_be_done_nothing_is_asked(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "retry", ids=job.id)
    assert "does not apply to any of the selected jobs" in text_of(page)
    assert 'name="run"' not in page.content.decode()


def test_to_run_a_waiting_job_now_is_to_time_it_out(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    park("approval")
    wait_for_index()
    page = act(admin_client, "run_now", ids=job.id)
    assert "as if the wait had timed out" in text_of(page)
    assert confirm(admin_client, "run_now", page) == ["1 job is due now."]
    assert [row.id for row in claim()] == [job.id]


def test_a_jobs_page_offers_what_its_user_may(rf: RequestFactory, admin_user: Any) -> None:
    request = rf.get("/")
    request.user = admin_user
    offers = {offer.name: offer for offer in get_action_buttons(request, Job(pk=1, state="failed"))}
    assert offers["retry"].is_allowed_in_state
    assert not offers["cancel"].is_allowed_in_state
    assert offers["retry"].url == "/admin/belay/job/act/retry/"
    assert "replay" not in offers
    for name, offer in offers.items():
        assert resolve(offer.url).kwargs == {"name": name}


@pytest.mark.parametrize("ids", ["x", "-1", "1" * 30, "²"])
def test_ids_that_are_none_are_refused(admin_client: Client, ids: str) -> None:
    assert act(admin_client, "retry", ids=ids).status_code == 400


@pytest.mark.parametrize("query", ["id__exact=x", "parent__parent__kind=x"])
def test_a_query_that_the_list_refuses_is_refused(admin_client: Client, query: str) -> None:
    assert act(admin_client, "retry", query=query).status_code == 400


def test_questions_cost_the_same_for_any_number_of_jobs(
    admin_client: Client, django_assert_max_num_queries: Any
) -> None:
    ids = [failed() for _ in range(12)]
    wait_for_index()
    act(admin_client, "retry", ids=ids[0])
    with django_assert_max_num_queries(9):
        act(admin_client, "retry", ids=ids)


# -- doing ------------------------------------------------------------------------------


def test_a_job_is_cancelled_with_a_reason(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    assert do(admin_client, "cancel", job.id, reason="wrong import") == ["1 job was cancelled."]
    assert belay.get_row(job.id).errors[-1]["reason"] == "wrong import"  # type: ignore[index, call-overload]
    assert history(job.id) == ["Cancelled. Reason: wrong import"]


def test_a_history_is_not_looked_for_among_all_entries(admin_client: Client, admin_user: Any) -> None:
    old = {"user": admin_user, "action_flag": CHANGE, "action_time": timezone.now() - timedelta(days=9)}
    LogEntry.objects.bulk_create(LogEntry(object_id="1", **old) for _ in range(1_000))
    job = jobs.echo.enqueue(1)
    wait_for_index()
    do(admin_client, "cancel", job.id, reason="wrong import")
    since = Job.objects.get(pk=job.id).inserted_at
    assert entries_since(LogEntry.objects.all(), since).count() < 20
    for page in ("change", "history"):
        assert "wrong import" in text_of(admin_client.get(reverse(f"admin:belay_job_{page}", args=[job.id])))


def test_a_running_job_is_asked_to_stop(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    claim()
    wait_for_index()
    assert do(admin_client, "cancel", job.id) == ["Cancellation was requested for 1 running job."]
    assert belay.get_row(job.id).cancel_requested


def test_a_tree_is_counted_and_cancelled(admin_client: Client) -> None:
    parent = jobs.echo.enqueue(1)
    end_next(Succeeded(b"1"))
    child = insert(parent_id=parent.id)
    grandchild = insert(parent_id=child)
    wait_for_index()
    page = act(admin_client, "cancel_tree", ids=parent.id)
    assert "The selected jobs have 2 unfinished descendants." in text_of(page)
    assert confirm(admin_client, "cancel_tree", page)[0] == "2 jobs were cancelled."
    assert {state(child), state(grandchild)} == {"cancelled"}
    assert history(grandchild) == ["Cancelled."]
    assert LogEntry.objects.get(object_id=grandchild).object_repr == f"belay_testapp.echo {grandchild}"


def test_a_signal_is_sent_to_who_waits_for_it(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    park("approval")
    wait_for_index()
    page = act(admin_client, "signal", ids=job.id)
    assert "Signals for the selected jobs: approval (1)" in text_of(page)
    assert 'value="approval"' in page.content.decode()
    said = confirm(admin_client, "signal", page, name="approval", payload='{"ok": true}')
    assert said == ["The signal was sent to 1 job."]
    assert state(job.id) == "ready"
    assert [signal.payload for signal in belay.signals(job.id)] == [{"ok": True}]
    assert history(job.id) == ["Signal approval sent."]


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"name": "go", "payload": "{no"}, "Enter a valid JSON."),
        ({"name": "go", "payload": '"\\u0000"'}, "payload"),
        ({"name": "go", "payload": '"' + 300_000 * "x" + '"'}, "MAX_SIGNAL_BYTES"),
        ({"name": "", "payload": "1"}, "This field is required."),
        ({"name": "$children", "payload": "1"}, "are reserved"),
    ],
)
def test_a_signal_that_does_not_fit_is_asked_for_again(
    admin_client: Client, given: dict[str, str], said: str
) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "signal", run=signed(act(admin_client, "signal", ids=job.id)), **given)
    assert said in text_of(page)
    assert belay.signals(job.id) == []
    assert confirm(admin_client, "signal", page, name="go", payload="1")


def test_a_signal_is_cleared_and_guidance_by_who_may_steer(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    belay.signal(job.id, "go", 1)
    belay.steer(job.id, "slower")
    wait_for_index()
    signals_only = user_with("view_job", "signal_job")
    page = act(signals_only, "clear_signal", ids=job.id)
    assert "Signals for the selected jobs: go (1)" in text_of(page)
    refused = act(signals_only, "clear_signal", run=signed(page), name="$steer")
    assert "are reserved" in text_of(refused)
    assert do(admin_client, "clear_signal", job.id, name="$steer") == ["The signal was cleared for 1 job."]
    assert do(admin_client, "clear_signal", job.id, name="$steer") == [
        "The signal was cleared for 0 jobs.",
        "1 job was skipped because it has no such signal.",
    ]
    assert [signal.name for signal in belay.signals(job.id)] == ["go"]


def test_a_job_is_steered(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    assert do(admin_client, "steer", job.id, payload='"slower"') == ["1 job was steered."]
    assert [signal.payload for signal in belay.signals(job.id)] == ["slower"]


def test_a_job_is_moved_to_a_known_queue(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "move", ids=job.id)
    assert "Enter a queue, a priority, or both." in text_of(act(admin_client, "move", run=signed(page)))
    assert "not one of" in text_of(act(admin_client, "move", run=signed(page), queue="mial"))
    assert confirm(admin_client, "move", page, queue="mail", priority="7") == ["1 job was moved."]
    row = belay.get_row(job.id)
    assert (row.queue, row.priority) == ("mail", 7)
    assert history(job.id) == ["Moved to queue mail with priority 7."]


def test_a_job_is_frozen_and_unfrozen(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    assert do(admin_client, "freeze", job.id) == ["1 job was frozen."]
    assert state(job.id) == "paused"
    assert do(admin_client, "unfreeze", job.id) == ["1 job was unfrozen."]
    assert state(job.id) == "ready"


def test_an_ended_jobs_payload_is_erased(admin_client: Client) -> None:
    job = jobs.echo.enqueue("Jane")
    end_next(Succeeded(b'"Jane"'))
    wait_for_index()
    assert do(admin_client, "erase", job.id) == ["The payload of 1 job was erased."]
    assert "Jane" not in str(belay.get_row(job.id))


def test_hostile_names_are_inert(admin_client: Client) -> None:
    hostile = "<script>alert(1)</script>"
    job_id = insert(kind=hostile)
    claim()
    storage().put_signal(f"job:{job_id}", hostile, hostile, now=belay.get_row(job_id).inserted_at)
    wait_for_index()
    for name in ("signal", "clear_signal", "cancel"):
        page = act(admin_client, name, ids=job_id).content.decode()
        assert hostile not in page
        assert "&lt;script&gt;" in page
