"""Viewing, pausing and configuring queues in the admin."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.messages import get_messages
from django.test import Client
from django.urls import reverse

from django_belay import queues
from django_belay.admin.queue import QueueForm
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import override_belay
from tests.admin.helpers import button_labels, page_text, user_with
from tests.admin.overview_helpers import send_heartbeat
from tests.integration.manual_worker import storage
from tests.project_kind import ADMIN

pytestmark = pytest.mark.django_db

PAGE = reverse("admin:belay_queue_change", args=["mail"])


def run_action(client: Client, action: str, name: str = "mail", **data: Any) -> list[str]:
    """Open a queue action's confirmation page, confirm it and return its messages."""
    url = reverse("admin:belay_queue_do", args=[name, action])
    before = queues.get(name)
    confirmation = client.post(url)
    assert confirmation.status_code == 200
    assert queues.get(name) == before
    response = client.post(url, {"sure": "1", **data})
    assert response.status_code == 302, page_text(response)
    return [str(message) for message in get_messages(response.wsgi_request)]


def get_history() -> list[str]:
    return [entry.change_message for entry in LogEntry.objects.filter(object_id="mail").order_by("pk")]


def test_queue_from_settings_is_displayed(admin_client: Client) -> None:
    listing = page_text(admin_client.get(reverse("admin:belay_queue_changelist")))
    assert "mail active Concurrency: 5 per process settings" in listing
    assert "Concurrency: 5 per process" in page_text(admin_client.get(PAGE))


def test_pause_and_resume(admin_client: Client) -> None:
    assert run_action(admin_client, "pause") == ["Queue paused."]
    assert queues.get("mail").is_paused
    assert "mail paused" in page_text(admin_client.get(reverse("admin:belay_queue_changelist")))
    assert run_action(admin_client, "resume") == ["Queue resumed."]
    assert not queues.get("mail").is_paused
    assert get_history() == ["Paused.", "Resumed."]
    assert "Resumed." in page_text(admin_client.get(reverse("admin:belay_queue_history", args=["mail"])))


def test_confirmation_button_names_the_action(admin_client: Client) -> None:
    for action, label in (("pause", "Pause queue mail"), ("forget", "Reset queue mail to its settings")):
        confirmation = admin_client.post(reverse("admin:belay_queue_do", args=["mail", action]))
        assert button_labels(confirmation) == (label, "No, go back")


def test_pause_on_one_node(admin_client: Client) -> None:
    queues.pause("ai", node="gpu-1")
    assert run_action(admin_client, "pause", node="gpu-1") == ["Queue paused on gpu-1."]
    assert queues.get("mail").paused_nodes == ("gpu-1",)
    assert "paused on gpu-1" in page_text(admin_client.get(PAGE))


def test_resume_reports_pause_in_settings(admin_client: Client) -> None:
    with override_belay(QUEUES={"mail": {"limit": 5, "paused": True}}):
        assert "still paused" in run_action(admin_client, "resume")[0]


def test_rate_can_be_typed_with_units() -> None:
    for data in ({"rate_allowed": "1,000", "rate_period": "5m"}, {"rate_allowed": " 1000 / 5 min"}):
        assert (form := QueueForm(data)).is_valid(), form.errors
        assert form.opts == {"rate": {"allowed": 1000, "period": 300}}
    assert "already has a period" in str(QueueForm({"rate_allowed": "100/m", "rate_period": "5"}).errors)


ALL_OPTIONS = {
    "limit_min": "2",
    "limit_max": "8",
    "global_limit": "50",
    "rate_allowed": "1000",
    "rate_period": "60",
    "rate_resource": "openai",
    "rate_estimate": "3",
    "partition_column": "input",
    "partition_key": "tenant",
}


def test_all_options_round_trip(admin_client: Client) -> None:
    response = admin_client.post(PAGE, ALL_OPTIONS)
    assert response.status_code == 302
    assert queues.get("mail").opts == {
        "limit": {"min": 2, "max": 8},
        "global_limit": 50,
        "rate": {"allowed": 1000, "period": 60, "resource": "openai", "estimate": 3},
        "partition": ["input", "tenant"],
    }
    page = admin_client.get(PAGE)
    assert {name: str(page.context["form"][name].value()) for name in ALL_OPTIONS} == ALL_OPTIONS
    assert "Rate limit: 1,000 per 60 s (shared resource openai)" in page_text(page)
    assert "Rate limit set to 1000. Rate period set to 60." in get_history()[0]
    assert run_action(admin_client, "forget") == ["Queue reset to its settings."]
    assert queues.get("mail").opts is None
    assert get_history()[1].startswith("Reset to settings. Concurrency cleared (was 8).")


def get_shown_values(client: Client) -> dict[str, Any]:
    return {field.name: field.value() for field in client.get(PAGE).context["form"] if field.value()}


@pytest.mark.parametrize("cleared", [["rate_allowed"], ["rate_allowed", "rate_period"]])
def test_clearing_the_rate_removes_the_limit(admin_client: Client, cleared: list[str]) -> None:
    queues.put("mail", limit=2, rate={"allowed": 5, "period": 60, "resource": "smtp", "strict": True})
    data = {**get_shown_values(admin_client), **dict.fromkeys(cleared, ""), "limit_max": "3"}
    assert admin_client.post(PAGE, data).status_code == 302
    assert queues.get("mail").opts == {"limit": 3}
    assert get_history() == [
        "Concurrency changed from 2 to 3. Rate limit cleared (was 5). Rate period cleared (was 60). "
        "Estimated units per job cleared (was 1). Shared resource cleared (was smtp). "
        "Strict rate limit cleared (was yes)."
    ]


@pytest.mark.parametrize("opts", [None, {"limit": 2, "rate": {"allowed": 5, "period": 60}}])
def test_unchanged_form_is_not_saved(admin_client: Client, opts: dict[str, Any] | None) -> None:
    before = queues.put("mail", **opts) if opts else queues.get("mail")
    page = admin_client.post(PAGE, get_shown_values(admin_client), follow=True)
    assert "Nothing was changed." in page_text(page)
    assert (queues.get("mail"), get_history()) == (before, [])


@pytest.mark.release
@pytest.mark.parametrize(
    ("pauses", "buttons", "action", "node", "message", "history"),
    [
        ("", "Pause", "resume", "", "The queue is not paused.", []),
        ("", "Pause", "forget", "", "already follows its settings", []),
        ("", "Pause", "pause", "gpu", "Queue paused on gpu.", ["Paused on gpu."]),
        ("all", "Resume Reset", "pause", "", "The queue is already paused.", []),
        ("all", "Resume Reset", "resume", "gpu", "still paused on all nodes", []),
        ("gpu", "Pause Resume Reset", "resume", "", "still paused on gpu", []),
        ("gpu", "Pause Resume Reset", "resume", "gpu", "Queue resumed.", ["Pause on gpu removed."]),
        ("settings", "", "resume", "", "still paused in settings", []),
        ("settings all", "Resume Reset", "resume", "", "in settings", ["Pause for all nodes removed."]),
    ],
)
def test_buttons_and_history_follow_the_pauses(
    admin_client: Client, pauses: str, buttons: str, action: str, node: str, message: str, history: list[str]
) -> None:
    queues.pause("ai", node="gpu")
    with override_belay(QUEUES={"mail": {"paused": "settings" in pauses}}):
        for place in set(pauses.split()) - {"settings"}:
            queues.pause("mail", node=None if place == "all" else place)
        offered = admin_client.get(PAGE).context["action_buttons"]
        assert [label.split()[0] for label, _ in offered] == buttons.split()
        assert message in run_action(admin_client, action, node=node)[0]
    assert get_history() == history


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("data", "field"),
    [
        ({"limit_min": "9", "limit_max": "3"}, "limit_min"),
        ({"limit_min": "2"}, "limit_max"),
        ({"limit_max": "0"}, "limit_max"),
        ({"rate_allowed": "5"}, "rate_period"),
        ({"rate_period": "60"}, "rate_allowed"),
        ({"rate_estimate": "0"}, "rate_allowed"),
        ({"rate_strict": "on"}, "rate_allowed"),
        ({"partition_key": "tenant"}, "partition_column"),
        ({"partition_column": "input"}, "partition_key"),
    ],
)
def test_invalid_options_show_field_error(admin_client: Client, data: dict[str, str], field: str) -> None:
    page = admin_client.post(PAGE, data)
    assert page.status_code == 200
    assert field in page.context["form"].errors
    assert "cannot be [" not in page_text(page)
    assert queues.get("mail").opts is None


def test_queue_changes_require_permission() -> None:
    viewer = user_with("view_queue")
    page = viewer.get(PAGE)
    assert page.status_code == 200
    assert b'value="Save"' not in page.content
    assert viewer.post(PAGE, {"limit_max": "1"}).status_code == 403
    assert (
        viewer.post(reverse("admin:belay_queue_do", args=["mail", "pause"]), {"sure": "1"}).status_code == 403
    )
    assert user_with("view_job", name="other").get(PAGE).status_code == 403
    assert queues.get("mail").opts is None
    assert not queues.get("mail").is_paused


def test_malformed_queue_can_be_viewed_and_fixed(admin_client: Client) -> None:
    name = 'a/b "<b>'
    storage().put_queue(name, {"limit": "many", "what": 1}, now=storage().read_clock())
    wait_for_index()
    listing = admin_client.get(reverse("admin:belay_queue_changelist"))
    assert b"<b>" not in listing.content
    (url,) = re.findall(r'<a href="([^"]*)">a/b &quot;&lt;b&gt;</a>', listing.content.decode())
    page = admin_client.get(url)
    assert "what is not a valid option" in page_text(page)
    assert admin_client.post(url, {"limit_max": "3"}).url == url
    assert queues.get(name).opts == {"limit": 3}
    assert admin_client.get(reverse("admin:belay_queue_change", args=["x" * 300])).status_code == 302


def test_misspelt_queue_shows_a_warning(admin_client: Client) -> None:
    assert "Did you mean “mail”?" in page_text(admin_client.get(f"{ADMIN}belay/queue/mial/change/"))
    assert "Unknown queue" not in page_text(admin_client.get(PAGE))


def test_pausing_does_not_change_the_source(admin_client: Client) -> None:
    queues.pause("mail")
    assert 'data-label="Source">runtime' not in admin_client.get(f"{ADMIN}belay/queue/").content.decode()
    queues.put("mail", limit=2)
    assert 'data-label="Source">runtime' in admin_client.get(f"{ADMIN}belay/queue/").content.decode()


def test_rate_flags_round_trip(admin_client: Client) -> None:
    flags = {"rate_strict": "on", "rate_per_key": "on"}
    refused = admin_client.post(PAGE, {"rate_allowed": "5/m", **flags})
    assert "but the queue has no" in page_text(refused)
    assert admin_client.post(PAGE, {**ALL_OPTIONS, **flags}).status_code == 302
    page = admin_client.get(PAGE)
    assert [page.context["form"][name].value() for name in flags] == [True, True]
    assert {"Strict rate limit", "Rate limit per key"} < set(page.context["limits"])


@pytest.mark.parametrize(
    "change", [lambda: queues.put("mail", global_limit=3), lambda: queues.delete("mail")]
)
def test_form_that_was_opened_before_another_change_is_not_saved(admin_client: Client, change: Any) -> None:
    queues.put("mail", global_limit=9)
    stale = get_shown_values(admin_client) | {"limit_max": "7"}
    change()
    before = queues.get("mail").opts
    page = admin_client.post(PAGE, stale, follow=True)
    assert "Nothing was saved" in page_text(page)
    assert (queues.get("mail").opts, get_history()) == (before, [])
    current = get_shown_values(admin_client) | {"limit_max": "7"}
    queues.pause("mail")  # The form doesn't replace a pause.
    admin_client.post(PAGE, current)
    assert queues.get("mail").opts == {**(before or {}), "limit": 7}


def test_concurrency_is_not_promised_to_workers_that_set_their_own(admin_client: Client) -> None:
    def save(**data: str) -> str:
        return page_text(admin_client.post(PAGE, data, follow=True))

    facts = {"queues": {"mail": 1, "ai": 2}, "fixed": {"mail": 1}}
    send_heartbeat(
        incarnation="a:1", node="gone", facts=facts, beat_at=datetime.now(UTC) - timedelta(hours=1)
    )
    send_heartbeat(incarnation="b:1", node="other", facts=facts | {"fixed": {"ai": 2}})
    assert "--queue" not in save(limit_max="5")
    send_heartbeat(facts=facts)
    text = save(limit_max="6")
    assert "Workers on web-1 ignore this concurrency, because they were started with --queue mail=1." in text
    assert "Workers will apply" not in text
    assert "Workers will apply" in save(limit_max="6", global_limit="4")
