"""Permissions, confirmation pages and effects of job actions."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.auth.models import Permission
from django.test import Client
from django.urls import reverse
from django.utils import timezone, translation

from django_belay import client as belay
from django_belay.admin.actions.definitions import ACTIONS
from django_belay.admin.history import entries_since
from django_belay.contract.outcome import Succeeded
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.records.cleanup import COMPENSATING
from django_belay.storage.base import NewStep
from django_belay.testing import override_belay
from tests.admin.helpers import (
    act,
    button_labels,
    confirm,
    insert,
    insert_child,
    make_failed_job,
    page_text,
    run_action,
    signed_state,
    user_with,
)
from tests.app import jobs
from tests.integration.manual_worker import claim, park, storage
from tests.integration.manual_worker import run as finish_next

pytestmark = pytest.mark.django_db

BULK_ACTIONS = [name for name, action in ACTIONS.items() if not action.is_single]


def state(job_id: int) -> str:
    return belay.get(job_id).state


def history(job_id: int) -> list[str]:
    return list(LogEntry.objects.filter(object_id=job_id).values_list("change_message", flat=True))


@pytest.mark.parametrize("name", BULK_ACTIONS)
def test_action_requires_its_permission(name: str) -> None:
    action = ACTIONS[name]
    ids = [make_failed_job(), jobs.echo.enqueue(1).id, jobs.echo.enqueue(1).id]
    belay.freeze(ids[2])
    before = [state(job_id) for job_id in ids]
    wait_for_index()
    others = set(Permission.objects.values_list("codename", flat=True)) - {action.permission}
    with override_belay(ADMIN_REPLAY=True):
        denied = user_with(*others)
        allowed = user_with("view_job", action.permission, name="allowed")
        assert act(denied, name, ids=ids).status_code == 403
        assert f'value="{name}"' not in denied.get(reverse("admin:belay_job_changelist")).content.decode()
        page = act(allowed, name, ids=ids)
        assert page.status_code == 200
        assert f'value="{name}"' in allowed.get(reverse("admin:belay_job_changelist")).content.decode()
        assert act(denied, name, run=signed_state(page)).status_code == 403
    assert [state(job_id) for job_id in ids] == before


def test_action_requires_view_permission() -> None:
    assert act(user_with("retry_job"), "retry", ids=make_failed_job()).status_code == 403


def test_invalid_or_other_users_confirmation_is_rejected() -> None:
    job_id = make_failed_job()
    mine, theirs = (user_with("view_job", "retry_job", name=name) for name in ("me", "they"))
    page = act(theirs, "retry", ids=job_id)
    for run in (signed_state(page), signed_state(page)[:-1], ""):
        assert "The page has expired" in page_text(mine.get(act(mine, "retry", run=run).url))
    assert state(job_id) == "failed"


def test_confirmation_is_bound_to_its_action(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    assert (
        act(admin_client, "cancel", run=signed_state(act(admin_client, "freeze", ids=job.id))).status_code
        == 403
    )
    assert state(job.id) == "ready"


def test_action_requires_csrf_token(admin_user: Any) -> None:
    strict = Client(enforce_csrf_checks=True)
    strict.force_login(admin_user)
    assert act(strict, "retry", ids=make_failed_job()).status_code == 403


def test_get_request_changes_nothing(admin_client: Client) -> None:
    job_id = make_failed_job()
    page = act(admin_client, "retry", ids=job_id)
    response = admin_client.get(reverse("admin:belay_job_act", args=["retry"]), {"run": signed_state(page)})
    assert response.status_code == 302
    assert state(job_id) == "failed"


def test_confirmation_counts_affected_and_skipped_jobs(admin_client: Client) -> None:
    ids = [make_failed_job(), make_failed_job(), jobs.echo.enqueue(1).id]
    wait_for_index()
    page = page_text(act(admin_client, "retry", ids=ids))
    assert "Retry 2 jobs" in page
    assert "failed 2 Runs again" in page
    assert "ready 1 Skipped" in page
    assert run_action(admin_client, "retry", *ids) == [
        "2 jobs were retried.",
        "1 job was skipped because its state is “ready”.",
    ]


@pytest.mark.release
def test_submit_button_is_distinct_from_back_link(admin_client: Client) -> None:
    ids = [make_failed_job(), jobs.echo.enqueue(1).id, jobs.echo.enqueue(1).id]
    belay.freeze(ids[2])
    wait_for_index()
    with override_belay(ADMIN_REPLAY=True):
        for name in BULK_ACTIONS:
            button, back = button_labels(act(admin_client, name, ids=ids))
            assert re.search(r"\b[123] jobs?\b", button), button
            assert back == "No, go back"
    with translation.override("de"):
        german = button_labels(act(admin_client, "cancel", ids=ids))
    assert german == ("2 Jobs abbrechen", "Nein, zurück")


def test_inapplicable_action_has_no_confirmation_form(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "retry", ids=job.id)
    assert "does not apply to any of the selected jobs" in page_text(page)
    assert 'name="run"' not in page.content.decode()


def test_run_now_times_out_a_waiting_job(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    park("approval")
    wait_for_index()
    page = act(admin_client, "run_now", ids=job.id)
    assert "as if the wait had timed out" in page_text(page)
    assert confirm(admin_client, "run_now", page) == ["1 job is due now."]
    assert [row.id for row in claim()] == [job.id]


@pytest.mark.parametrize("query", ["id__exact=x", "parent__parent__kind=x"])
def test_invalid_filter_is_rejected(admin_client: Client, query: str) -> None:
    assert act(admin_client, "retry", query=query).status_code == 400


def test_confirmation_query_count_is_bounded(
    admin_client: Client, django_assert_max_num_queries: Any
) -> None:
    ids = [make_failed_job() for _ in range(12)]
    wait_for_index()
    act(admin_client, "retry", ids=ids[0])
    with django_assert_max_num_queries(15):
        act(admin_client, "retry", ids=ids)


def test_cancel_records_reason(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    assert run_action(admin_client, "cancel", job.id, reason="wrong import") == ["1 job was cancelled."]
    assert belay.get_row(job.id).errors[-1]["reason"] == "wrong import"  # type: ignore[index, call-overload]
    assert history(job.id) == ["Cancelled."]


def test_history_lookup_skips_older_log_entries(admin_client: Client, admin_user: Any) -> None:
    old = {"user": admin_user, "action_flag": CHANGE, "action_time": timezone.now() - timedelta(days=9)}
    LogEntry.objects.bulk_create(LogEntry(object_id="1", **old) for _ in range(1_000))
    job = jobs.echo.enqueue(1)
    wait_for_index()
    run_action(admin_client, "cancel", job.id, reason="wrong import")
    since = Job.objects.get(pk=job.id).inserted_at
    assert entries_since(LogEntry.objects.all(), since).count() < 20
    for page in ("change", "history"):
        assert "Cancelled." in page_text(admin_client.get(reverse(f"admin:belay_job_{page}", args=[job.id])))


def test_cancelling_running_job_requests_cancellation(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    claim()
    wait_for_index()
    assert run_action(admin_client, "cancel", job.id) == ["Cancellation was requested for 1 running job."]
    assert belay.get_row(job.id).cancel_requested
    assert history(job.id) == ["Cancellation requested."]
    assert not belay.signals("$interrupt")
    assert "Cancellation was requested" in run_action(admin_client, "cancel", job.id, interrupt="on")[0]
    assert belay.signals("$interrupt")


def test_cancel_tree_counts_and_cancels_descendants(admin_client: Client) -> None:
    parent = jobs.echo.enqueue(1)
    finish_next(Succeeded(b"1"))
    child = insert_child(parent.id)
    grandchild = insert_child(child)
    wait_for_index()
    page = act(admin_client, "cancel_tree", ids=parent.id)
    assert "The selected jobs have 2 unfinished descendants." in page_text(page)
    assert button_labels(page)[0] == "Cancel 2 jobs, including descendants"
    assert confirm(admin_client, "cancel_tree", page)[0] == "2 jobs were cancelled."
    assert {state(child), state(grandchild)} == {"cancelled"}
    assert history(grandchild) == ["Cancelled."]
    assert LogEntry.objects.get(object_id=grandchild).object_repr == f"belay_testapp.echo {grandchild}"


def test_signal_resumes_waiting_job(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    park("approval")
    wait_for_index()
    page = act(admin_client, "signal", ids=job.id)
    assert "Signals for the selected jobs: approval (1)" in page_text(page)
    assert 'value="approval"' in page.content.decode()
    messages = confirm(admin_client, "signal", page, name="approval", payload='{"ok": true}')
    assert messages == ["The signal was sent to 1 job."]
    assert state(job.id) == "ready"
    assert [signal.payload for signal in belay.signals(job.id)] == [{"ok": True}]
    assert history(job.id) == ["Signal approval sent."]


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("data", "error"),
    [
        ({"name": "go", "payload": "{no"}, "not valid JSON"),
        ({"name": "go", "payload": '"\\u0000"'}, "NUL character"),
        ({"name": "go", "payload": '"' + 300_000 * "x" + '"'}, "MAX_SIGNAL_BYTES"),
        ({"name": "go", "payload": " \r\n"}, "This field is required."),
        ({"name": "", "payload": "1"}, "This field is required."),
        ({"name": "$children", "payload": "1"}, "are reserved"),
    ],
    ids=["syntax", "nul", "too large", "no payload", "no name", "reserved name"],
)
def test_invalid_signal_redisplays_form(admin_client: Client, data: dict[str, str], error: str) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "signal", run=signed_state(act(admin_client, "signal", ids=job.id)), **data)
    [[message]] = page.context["form"].errors.values()
    assert error in message
    assert 'class="errorlist' in page.content.decode()
    assert belay.signals(job.id) == []
    assert confirm(admin_client, "signal", page, name="go", payload="1")


def test_clearing_steering_signal_requires_steer_permission(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    belay.signal(job.id, "go", 1)
    belay.steer(job.id, "slower")
    wait_for_index()
    signals_only = user_with("view_job", "signal_job")
    page = act(signals_only, "clear_signal", ids=job.id)
    assert "Signals for the selected jobs: go (1)" in page_text(page)
    rejected = act(signals_only, "clear_signal", run=signed_state(page), name="$steer")
    assert "are reserved" in page_text(rejected)
    assert run_action(admin_client, "clear_signal", job.id, name="$steer") == [
        "The signal was cleared for 1 job."
    ]
    assert run_action(admin_client, "clear_signal", job.id, name="$steer") == [
        "The signal was cleared for 0 jobs.",
        f"1 job was skipped: {job.id}. There is no such signal.",
    ]
    assert [signal.name for signal in belay.signals(job.id)] == ["go"]


@pytest.mark.first_case
@pytest.mark.parametrize(("text", "payload"), [("null", None), ("{}", {}), ("\ufeff[1]\r\n", [1])])
def test_signal_accepts_any_typed_json(admin_client: Client, text: str, payload: Any) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    run_action(admin_client, "signal", job.id, name="go", payload=text)
    assert [signal.payload for signal in belay.signals(job.id)] == [payload]


def test_steer(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    untouched = act(
        admin_client, "steer", run=signed_state(act(admin_client, "steer", ids=job.id)), payload=""
    )
    assert "This field is required." in page_text(untouched)
    assert run_action(admin_client, "steer", job.id, payload='"slower"') == ["1 job was steered."]
    assert [signal.payload for signal in belay.signals(job.id)] == ["slower"]


def test_move_points_out_an_unknown_queue(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "move", ids=job.id)
    assert "Enter a queue, a priority, or both." in page_text(
        act(admin_client, "move", run=signed_state(page))
    )
    assert "anyway" not in page_text(page)
    misspelled = page_text(act(admin_client, "move", run=signed_state(page), queue="mial"))
    assert "Did you mean “mail”?" in misspelled
    assert "Use this queue anyway" in misspelled
    assert belay.get_row(job.id).queue == "default"
    assert confirm(admin_client, "move", page, queue=" mail ", priority="7") == ["1 job was moved."]
    row = belay.get_row(job.id)
    assert (row.queue, row.priority) == ("mail", 7)
    assert history(job.id) == ["Moved to queue mail with priority 7."]
    run_action(admin_client, "move", job.id, queue="gpu", allow_unknown="on")
    assert belay.get_row(job.id).queue == "gpu"


def test_freeze_and_unfreeze(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    assert run_action(admin_client, "freeze", job.id) == ["1 job was frozen."]
    assert state(job.id) == "paused"
    assert run_action(admin_client, "unfreeze", job.id) == ["1 job was unfrozen."]
    assert state(job.id) == "ready"


def test_erase_payload(admin_client: Client) -> None:
    job = jobs.echo.enqueue("Jane")
    finish_next(Succeeded(b'"Jane"'))
    wait_for_index()
    assert run_action(admin_client, "erase", job.id) == ["The payload of 1 job was erased."]
    assert "Jane" not in str(belay.get_row(job.id))


def test_confirmation_pages_escape_names(admin_client: Client) -> None:
    hostile = "<script>alert(1)</script>"
    job_id = insert(kind=hostile)
    claim()
    storage().put_signal(f"job:{job_id}", hostile, hostile, now=belay.get_row(job_id).inserted_at)
    wait_for_index()
    for name in ("signal", "clear_signal", "cancel"):
        page = act(admin_client, name, ids=job_id).content.decode()
        assert hostile not in page
        assert "&lt;script&gt;" in page


def test_retry_of_undone_job_points_to_its_page(admin_client: Client) -> None:
    storage().put_step(
        job_id := make_failed_job(), NewStep(name=COMPENSATING, value=b"1"), now=datetime.now(UTC)
    )
    page = act(admin_client, "retry", ids=job_id)
    assert (page.context["title"], page.context["can_start"]) == ("Retry 0 jobs", False)
    assert f"skipped: {job_id}. Completed work may have been undone." in page_text(page)


def test_job_that_the_page_skips_stays_skipped(admin_client: Client) -> None:
    ids = [jobs.echo.enqueue(1).id, jobs.echo.enqueue(1).id]
    belay.freeze(ids[1])
    wait_for_index()
    page = act(admin_client, "freeze", ids=ids)
    belay.unfreeze(ids[1])
    assert confirm(admin_client, "freeze", page)[0] == "1 job was frozen."
    assert list(map(state, ids)) == ["paused", "ready"]


def test_run_now_does_not_end_a_wait_that_the_page_did_not_mention(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "run_now", ids=job.id)
    park("approval")
    assert confirm(admin_client, "run_now", page)[0] == "0 jobs are due now."
    assert claim() == []
