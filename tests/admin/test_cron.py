"""Schedules in the admin: made, changed, paused, run, with their next runs before they are saved."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.messages import get_messages
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from django_belay import client as belay
from django_belay import schedules
from django_belay.admin.urls import page_url
from django_belay.exceptions import InvalidCron
from django_belay.inspection.waiting import wait_for_index
from django_belay.storage.base import CronRow
from django_belay.testing import override_belay
from tests.admin.helpers import text_of, user_with
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

ADD = reverse("admin:belay_cron_add")
ENTRY = {
    "name": "digest",
    "expression": "0 8 * * 1-5",
    "timezone": "Europe/Berlin",
    "kind": "belay_testapp.send_receipt",
    "input": '{"order_id": 7}',
    "catch_up": "none",
    "queue": "mail",
    "priority": "2",
    "meta": '{"team": "shop"}',
}
SECRET = {"kind": "belay_testapp.secret", "input": '{"token": "hidden-token"}'}


def page_of(name: str) -> str:
    return reverse("admin:belay_cron_change", args=[name])


def save(client: Client, url: str, **given: Any) -> Any:
    """Look at the next runs, then save."""
    shown = client.post(url, given)
    assert shown.status_code == 200
    seen = re.search(r'name="seen" value="(\w+)"', shown.content.decode())
    assert seen, shown.context["form"].errors
    return client.post(url, {**given, "seen": seen[1]})


def do(client: Client, deed: str, name: str = "digest") -> str:
    """Confirm it; what is reported last."""
    answer = client.post(reverse("admin:belay_cron_do", args=[name, deed]), {"sure": "1"})
    assert answer.status_code == 302
    return [str(message) for message in get_messages(answer.wsgi_request)][-1]


def test_ten_runs_are_shown_before_a_schedule_is_made(admin_client: Client) -> None:
    shown = admin_client.post(ADD, ENTRY)
    assert len(shown.context["runs"]) == 10
    assert "08:00:00" in text_of(shown)
    assert list(schedules.list()) == []
    assert save(admin_client, ADD, **ENTRY).url == page_of("digest")
    found = schedules.get("digest")
    assert (found.expression, found.timezone, found.catch_up) == ("0 8 * * 1-5", "Europe/Berlin", "none")
    assert found.input == {"order_id": 7}
    assert found.options == {"queue": "mail", "priority": 2, "meta": {"team": "shop"}}
    assert "send_receipt" in LogEntry.objects.get(object_id="digest").change_message


def test_another_expression_is_shown_before_it_is_saved(admin_client: Client) -> None:
    save(admin_client, ADD, **ENTRY)
    shown = admin_client.post(page_of("digest"), ENTRY)
    changed = {**ENTRY, "expression": "@hourly", "seen": shown.context["seen"]}
    assert admin_client.post(page_of("digest"), changed).status_code == 200
    assert schedules.get("digest").expression == "0 8 * * 1-5"
    save(admin_client, page_of("digest"), **{**ENTRY, "expression": "@hourly"})
    assert schedules.get("digest").expression == "@hourly"


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"expression": "every day"}, "expression"),
        ({"timezone": "Berlin"}, "timezone"),
        ({"kind": "os.system"}, "kind"),
        ({"kind": ""}, "kind"),
        ({"input": '{"order": 7}'}, "input"),
        ({"input": '{"order_id": "seven"}'}, "input"),
        ({"input": "[1]"}, "input"),
        ({"input": "{"}, "input"),
        ({"meta": "[1]"}, "__all__"),
        ({"name": "taken"}, "name"),
    ],
)
def test_what_does_not_fit_is_said_at_its_field(
    admin_client: Client, given: dict[str, str], field: str
) -> None:
    schedules.put("taken", "@daily", "belay_testapp.plain", {"number": 1})
    page = admin_client.post(ADD, {**ENTRY, **given})
    assert page.status_code == 200
    assert list(page.context["form"].errors) == [field]
    assert [schedule.name for schedule in schedules.list()] == ["taken"]


def test_a_schedule_is_run_paused_resumed_and_deleted(admin_client: Client) -> None:
    save(admin_client, ADD, **ENTRY)
    said = do(admin_client, "run")
    (job,) = belay.list_jobs()
    assert f"/admin/belay/job/{job.id}/change/" in said
    assert do(admin_client, "pause") == "Schedule paused."
    assert schedules.get("digest").paused
    assert do(admin_client, "resume") == "Schedule resumed."
    assert do(admin_client, "delete") == "Schedule deleted."
    with pytest.raises(InvalidCron):
        schedules.get("digest")
    assert LogEntry.objects.filter(object_id="digest").count() == 5


def test_a_schedule_of_the_settings_is_listed_and_paused(admin_client: Client) -> None:
    entry = {"expression": "@daily", "kind": "belay_testapp.plain", "input": {"number": 1}}
    with override_belay(CRONS={"nightly": entry}):
        assert "nightly active @daily" in text_of(admin_client.get(reverse("admin:belay_cron_changelist")))
        assert do(admin_client, "pause", "nightly") == "Schedule paused."
        assert "runtime (overrides settings)" in text_of(admin_client.get(page_of("nightly")))
        do(admin_client, "delete", "nightly")
        assert not schedules.get("nightly").paused


def test_each_change_needs_its_permission() -> None:
    schedules.put("digest", "@daily", "belay_testapp.plain", {"number": 1})
    viewer = user_with("view_cron")
    runner = user_with("view_cron", "run_cron", name="runner")
    changer = user_with("view_cron", "change_cron", name="changer")
    run, pause = (reverse("admin:belay_cron_do", args=["digest", deed]) for deed in ("run", "pause"))
    assert viewer.get(page_of("digest")).context["form"] is None
    for client, url in (
        (viewer, ADD), (viewer, page_of("digest")), (viewer, run), (viewer, pause), (runner, pause),
        (runner, ADD), (changer, run),
    ):  # fmt: skip
        assert client.post(url, {**ENTRY, "sure": "1"}).status_code == 403, url
    assert belay.list_jobs() == []
    assert not schedules.get("digest").paused


def test_an_input_that_may_not_be_seen_stays_as_it_is() -> None:
    schedules.put("digest", "@daily", "belay_testapp.plain", {"number": 12345}, meta={"who": "Jane"})
    client = user_with("view_cron", "change_cron")
    page = client.get(page_of("digest")).content.decode()
    assert "12345" not in page
    assert "Jane" not in page
    given = {
        "expression": "@hourly",
        "kind": "belay_testapp.plain",
        "catch_up": "latest",
        "input": "",
        "meta": "",
    }
    assert save(client, page_of("digest"), **given).status_code == 302
    found = schedules.get("digest")
    assert (found.expression, found.input, found.options) == (
        "@hourly",
        {"number": 12345},
        {"meta": {"who": "Jane"}},
    )


def test_an_encrypted_input_is_never_shown(admin_client: Client) -> None:
    save(admin_client, ADD, **{**ENTRY, **SECRET})
    stored = schedules.get("digest").input
    assert "hidden-token" not in str(stored)
    page = admin_client.get(page_of("digest")).content.decode()
    assert "hidden-token" not in page
    assert str(stored["$enc"])[:20] not in page  # type: ignore[index, call-overload]
    save(admin_client, page_of("digest"), **{**ENTRY, **SECRET, "input": "", "expression": "@hourly"})
    assert (schedules.get("digest").input, schedules.get("digest").expression) == (stored, "@hourly")


def test_an_input_that_is_not_shown_goes_to_no_other_job(admin_client: Client) -> None:
    save(admin_client, ADD, **{**ENTRY, **SECRET})
    shown = admin_client.post(page_of("digest"), {**ENTRY, "kind": "belay_testapp.plain", "input": ""})
    assert list(shown.context["form"].errors) == ["input"]
    save(
        admin_client, page_of("digest"), **{**ENTRY, "kind": "belay_testapp.plain", "input": '{"number": 1}'}
    )
    assert schedules.get("digest").input == {"number": 1}


def test_odd_rows_of_others_break_no_page(admin_client: Client) -> None:
    hostile = "<script>alert(1)</script>"
    row = CronRow(name=hostile, expression="never", kind=hostile, input={}, opts=[1])  # type: ignore[arg-type]
    storage().put_cron(row, now=timezone.now())
    wait_for_index()
    listing = admin_client.get(reverse("admin:belay_cron_changelist"))
    (url,) = re.findall(r'<th scope="row"><a href="([^"]*)"', listing.content.decode())
    for page in (listing, admin_client.get(url)):
        assert page.status_code == 200
        assert hostile not in page.content.decode()
        assert " invalid " in text_of(page)
    assert admin_client.get(page_of("gone")).status_code == 302


@pytest.mark.parametrize("name", [".", ".."])
def test_a_name_that_browsers_take_for_a_way_is_refused(admin_client: Client, name: str) -> None:
    shown = admin_client.post(ADD, {**ENTRY, "name": name})
    assert shown.context["form"].errors["name"] == ["This name cannot be used in a URL."]
    schedules.put(name, "0 8 * * *", "belay_testapp.send_receipt", input={"order_id": 7})
    assert page_url("cron_change", name) == reverse("admin:belay_cron_changelist")


def test_a_zone_left_empty_is_utc_over_the_settings_own(admin_client: Client) -> None:
    """As the field and the runs that are shown say: a row without one would keep that of the settings."""
    entry = {"expression": "0 8 * * *", "kind": "belay_testapp.plain", "input": {"number": 1}}
    with override_belay(CRONS={"nightly": {**entry, "timezone": "Asia/Tokyo"}}):
        given = {**entry, "input": '{"number": 1}', "catch_up": "latest", "timezone": ""}
        save(admin_client, page_of("nightly"), **given)
        assert schedules.get("nightly").timezone == "UTC"
