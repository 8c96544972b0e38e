"""Queues in the admin: limits, pauses, and who may change them."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.messages import get_messages
from django.test import Client
from django.urls import reverse

from django_belay import queues
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import override_belay
from tests.admin.helpers import choices, text_of, user_with
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

PAGE = reverse("admin:belay_queue_change", args=["mail"])


def do(client: Client, deed: str, name: str = "mail", **given: Any) -> list[str]:
    """Ask, then confirm; what is reported."""
    url = reverse("admin:belay_queue_do", args=[name, deed])
    before = queues.get(name)
    asked = client.post(url)
    assert asked.status_code == 200
    assert queues.get(name) == before
    answer = client.post(url, {"sure": "1", **given})
    assert answer.status_code == 302, text_of(answer)
    return [str(message) for message in get_messages(answer.wsgi_request)]


def test_queues_of_the_settings_are_listed_and_have_pages(admin_client: Client) -> None:
    listing = text_of(admin_client.get(reverse("admin:belay_queue_changelist")))
    assert "mail active Concurrency: 5 per process settings" in listing
    assert "Concurrency: 5 per process" in text_of(admin_client.get(PAGE))


def test_a_queue_of_the_settings_is_paused_and_resumed(admin_client: Client) -> None:
    assert do(admin_client, "pause") == ["Queue paused."]
    assert queues.get("mail").is_paused
    assert "mail paused" in text_of(admin_client.get(reverse("admin:belay_queue_changelist")))
    assert do(admin_client, "resume") == ["Queue resumed."]
    assert not queues.get("mail").is_paused
    assert [entry.change_message for entry in LogEntry.objects.filter(object_id="mail").order_by("pk")] == [
        "Paused.",
        "Resumed.",
    ]
    assert "Resumed." in text_of(admin_client.get(reverse("admin:belay_queue_history", args=["mail"])))


def test_the_button_of_a_question_says_what_it_does(admin_client: Client) -> None:
    for deed, said in (("pause", "Pause queue mail"), ("forget", "Reset queue mail to its settings")):
        question = admin_client.post(reverse("admin:belay_queue_do", args=["mail", deed]))
        assert choices(question) == (said, "No, go back")


def test_a_queue_is_paused_on_one_node(admin_client: Client) -> None:
    queues.pause("ai", node="gpu-1")
    assert do(admin_client, "pause", node="gpu-1") == ["Queue paused on gpu-1."]
    assert queues.get("mail").paused_nodes == ("gpu-1",)
    assert "paused on gpu-1" in text_of(admin_client.get(PAGE))


def test_a_pause_in_the_settings_is_told_of(admin_client: Client) -> None:
    with override_belay(QUEUES={"mail": {"limit": 5, "paused": True}}):
        assert "still paused" in do(admin_client, "resume")[0]


EVERYTHING = {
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


def test_every_option_is_saved_and_shown_again(admin_client: Client) -> None:
    answer = admin_client.post(PAGE, EVERYTHING)
    assert answer.status_code == 302
    assert queues.get("mail").opts == {
        "limit": {"min": 2, "max": 8},
        "global_limit": 50,
        "rate": {"allowed": 1000, "period": 60, "resource": "openai", "estimate": 3},
        "partition": ["input", "tenant"],
    }
    page = admin_client.get(PAGE)
    assert {name: str(page.context["form"][name].value()) for name in EVERYTHING} == EVERYTHING
    assert "Rate limit: 1,000 per 60 s (shared resource openai)" in text_of(page)
    assert LogEntry.objects.get(object_id="mail").change_message == "Limits changed."
    assert do(admin_client, "forget") == ["Queue reset to its settings."]
    assert queues.get("mail").opts is None


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"limit_min": "9", "limit_max": "3"}, "limit_min"),
        ({"limit_min": "2"}, "limit_max"),
        ({"limit_max": "0"}, "limit_max"),
        ({"rate_allowed": "5"}, "rate_period"),
        ({"partition_key": "tenant"}, "partition_key"),
        ({"partition_column": "input"}, "partition_key"),
    ],
)
def test_what_does_not_fit_is_said_at_its_field(
    admin_client: Client, given: dict[str, str], field: str
) -> None:
    page = admin_client.post(PAGE, given)
    assert page.status_code == 200
    assert field in page.context["form"].errors
    assert queues.get("mail").opts is None


def test_to_look_at_a_queue_is_not_to_change_it() -> None:
    viewer = user_with("view_queue")
    page = viewer.get(PAGE)
    assert page.status_code == 200
    assert b"Save" not in page.content
    assert viewer.post(PAGE, {"limit_max": "1"}).status_code == 403
    assert (
        viewer.post(reverse("admin:belay_queue_do", args=["mail", "pause"]), {"sure": "1"}).status_code == 403
    )
    assert user_with("view_job", name="other").get(PAGE).status_code == 403
    assert queues.get("mail").opts is None
    assert not queues.get("mail").is_paused


def test_odd_rows_and_names_break_no_page(admin_client: Client) -> None:
    name = 'a/b "<b>'
    storage().put_queue(name, {"limit": "many", "what": 1}, now=storage().read_clock())
    wait_for_index()
    listing = admin_client.get(reverse("admin:belay_queue_changelist"))
    assert b"<b>" not in listing.content
    (url,) = re.findall(r'<a href="([^"]*)">a/b &quot;&lt;b&gt;</a>', listing.content.decode())
    page = admin_client.get(url)
    assert "what is not a valid option" in text_of(page)
    assert admin_client.post(url, {"limit_max": "3"}).url == url
    assert queues.get(name).opts == {"limit": 3}
    assert admin_client.get(reverse("admin:belay_queue_change", args=["x" * 300])).status_code == 302
