"""Creating, editing and controlling schedules in the admin."""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from html import unescape
from types import SimpleNamespace
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.messages import get_messages
from django.test import Client
from django.urls import reverse

from django_belay import client as belay
from django_belay import schedules
from django_belay._api.cron_job import build_job
from django_belay.admin import cron
from django_belay.admin.urls import page_url
from django_belay.exceptions import InvalidCron
from django_belay.inspection.waiting import wait_for_index
from django_belay.registry import registry
from django_belay.storage.base import CronRow
from django_belay.testing import override_belay
from tests.admin.helpers import page_text, user_with
from tests.integration.manual_worker import storage
from tests.project_kind import ADMIN

pytestmark = [pytest.mark.django_db, pytest.mark.release]

ADD = reverse("admin:belay_cron_add")
LIST = reverse("admin:belay_cron_changelist")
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


def change_url(name: str) -> str:
    return reverse("admin:belay_cron_change", args=[name])


def save(client: Client, url: str, **data: Any) -> Any:
    """Submit the form twice, first to preview the next runs and then to save."""
    preview = client.post(url, data)
    assert preview.status_code == 200
    seen = re.search(r'name="seen" value="(\w+)"', preview.content.decode())
    assert seen, preview.context["form"].errors
    return client.post(url, {**data, "seen": seen[1]})


def run_action(client: Client, action: str, name: str = "digest") -> str:
    """Confirm a schedule action and return its last message."""
    response = client.post(reverse("admin:belay_cron_do", args=[name, action]), {"sure": "1"})
    assert response.status_code == 302
    return [str(message) for message in get_messages(response.wsgi_request)][-1]


def test_interval_schedule_can_be_saved(admin_client: Client) -> None:
    save(admin_client, ADD, **{**ENTRY, "expression": "@every 90s"})
    assert "@every 90s" in page_text(admin_client.get(change_url("digest")))


def test_new_schedule_is_previewed_before_saving(admin_client: Client) -> None:
    preview = admin_client.post(ADD, ENTRY)
    assert len(preview.context["runs"]) == 10
    assert re.search(r"Next runs \(Europe/Berlin\) \w+, [^(]+, 8 a.m. CES?T \(in ", page_text(preview))
    assert list(schedules.list()) == []
    assert save(admin_client, ADD, **ENTRY).url == change_url("digest")
    schedule = schedules.get("digest")
    assert (schedule.expression, schedule.timezone, schedule.catch_up) == (
        "0 8 * * 1-5",
        "Europe/Berlin",
        "none",
    )
    assert schedule.input == {"order_id": 7}
    assert schedule.options == {"queue": "mail", "priority": 2, "meta": {"team": "shop"}}
    assert "send_receipt" in LogEntry.objects.get(object_id="digest").change_message


def test_page_shows_runs_in_the_zone_of_the_schedule(admin_client: Client) -> None:
    save(
        admin_client,
        ADD,
        **{**ENTRY, "expression": "0 8 * * Sat-Sun", "timezone": "asia/tokyo", "unique": " k "},
    )
    schedule = schedules.get("digest")
    assert (schedule.expression, schedule.timezone, schedule.options["unique"]) == (
        "0 8 * * Sat-Sun",
        "Asia/Tokyo",
        "k",
    )
    assert "8 a.m. JST (in " in page_text(admin_client.get(change_url("digest")))


def test_unknown_queue_is_saved_only_after_a_warning(admin_client: Client) -> None:
    data = {**ENTRY, "queue": "mial"}
    preview = admin_client.post(ADD, {**data, "seen": admin_client.post(ADD, ENTRY).context["seen"]})
    assert "Unknown queue “mial”. Did you mean “mail”?" in page_text(preview)
    save(admin_client, ADD, **data)
    assert schedules.get("digest").options["queue"] == "mial"


def test_values_that_would_be_misread_are_rejected(admin_client: Client) -> None:
    data = {**ENTRY, "queue": "default,mail", "input": "[]", "max_attempts": "1.000"}
    assert set(admin_client.post(ADD, data).context["form"].errors) == {"queue", "input", "max_attempts"}


def test_celery_tasks_are_listed_without_internal_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    echo = registry.get("belay_testapp.echo")
    tasks = [
        replace(echo, kind=kind, extension=SimpleNamespace(name="Celery"))
        for kind in ("celery.chord", "shop.add")
    ]
    monkeypatch.setattr(cron, "registry", tasks)
    assert [label for _, label in cron._kind_choices()] == [
        "shop.add (args: list, kwargs: dict)",
        "celery.chord (args: list, kwargs: dict)",
    ]


def test_editing_keeps_the_unique_window(admin_client: Client) -> None:
    schedules.put(
        "digest", "@daily", ENTRY["kind"], {"order_id": 7}, timezone="UTC", unique={"key": "k", "within": 60}
    )
    assert admin_client.get(change_url("digest")).context["form"]["unique"].value() == "k"
    save(admin_client, change_url("digest"), **ENTRY, unique="new")
    assert schedules.get("digest").options["unique"] == {"key": "new", "within": 60}
    save(admin_client, change_url("digest"), **ENTRY, unique="")
    assert "unique" not in schedules.get("digest").options


def test_changed_expression_requires_new_preview(admin_client: Client) -> None:
    save(admin_client, ADD, **ENTRY)
    preview = admin_client.post(change_url("digest"), ENTRY)
    changed = {**ENTRY, "expression": "@hourly", "seen": preview.context["seen"]}
    assert admin_client.post(change_url("digest"), changed).status_code == 200
    assert schedules.get("digest").expression == "0 8 * * 1-5"
    save(admin_client, change_url("digest"), **{**ENTRY, "expression": "@hourly"})
    assert schedules.get("digest").expression == "@hourly"


@pytest.mark.parametrize(
    ("data", "field"),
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
def test_invalid_schedule_shows_field_error(admin_client: Client, data: dict[str, str], field: str) -> None:
    schedules.put("taken", "@daily", "belay_testapp.plain", {"number": 1}, timezone="UTC")
    page = admin_client.post(ADD, {**ENTRY, **data})
    assert page.status_code == 200
    assert list(page.context["form"].errors) == [field]
    assert [schedule.name for schedule in schedules.list()] == ["taken"]


def test_run_pause_resume_and_delete(admin_client: Client) -> None:
    save(admin_client, ADD, **ENTRY)
    message = run_action(admin_client, "run")
    (job,) = belay.list_jobs()
    assert f"{ADMIN}belay/job/{job.id}/change/" in message
    assert run_action(admin_client, "pause") == "Schedule paused."
    assert schedules.get("digest").paused
    assert run_action(admin_client, "resume") == "Schedule resumed."
    assert run_action(admin_client, "delete") == "Schedule deleted."
    with pytest.raises(InvalidCron):
        schedules.get("digest")
    assert LogEntry.objects.filter(object_id="digest").count() == 5


def test_schedule_from_settings_can_be_paused(admin_client: Client) -> None:
    entry = {"expression": "@daily", "kind": "belay_testapp.plain", "input": {"number": 1}}
    with override_belay(CRONS={"nightly": entry}):
        assert "nightly active @daily" in page_text(admin_client.get(reverse("admin:belay_cron_changelist")))
        assert run_action(admin_client, "pause", "nightly") == "Schedule paused."
        assert "overrides settings" not in page_text(admin_client.get(change_url("nightly")))
        assert run_action(admin_client, "resume", "nightly") == "Schedule resumed."
    assert schedules.list() == ()


def test_schedule_changes_require_permissions() -> None:
    schedules.put("digest", "@daily", "belay_testapp.plain", {"number": 1}, timezone="UTC")
    viewer = user_with("view_cron")
    runner = user_with("view_cron", "run_cron", name="runner")
    changer = user_with("view_cron", "change_cron", name="changer")
    run, pause = (reverse("admin:belay_cron_do", args=["digest", action]) for action in ("run", "pause"))
    assert viewer.get(change_url("digest")).context["form"] is None
    for client, url in (
        (viewer, ADD), (viewer, change_url("digest")), (viewer, run), (viewer, pause), (runner, pause),
        (runner, ADD), (changer, run),
    ):  # fmt: skip
        assert client.post(url, {**ENTRY, "sure": "1"}).status_code == 403, url
    assert belay.list_jobs() == []
    assert not schedules.get("digest").paused


def test_hidden_input_is_preserved() -> None:
    schedules.put(
        "digest",
        "@daily",
        "belay_testapp.plain",
        {"number": 123456789},
        timezone="UTC",
        meta={"who": "Jane Doe"},
    )
    client = user_with("view_cron", "change_cron")
    page = client.get(change_url("digest")).content.decode()
    assert "123456789" not in page
    assert "Jane Doe" not in page
    data = {
        "expression": "@hourly",
        "kind": "belay_testapp.plain",
        "catch_up": "latest",
        "input": "",
        "meta": "",
    }
    assert save(client, change_url("digest"), **data).status_code == 302
    schedule = schedules.get("digest")
    assert (schedule.expression, schedule.input, schedule.options) == (
        "@hourly",
        {"number": 123456789},
        {"meta": {"who": "Jane Doe"}},
    )


def test_encrypted_input_is_hidden_and_preserved(admin_client: Client) -> None:
    save(admin_client, ADD, **{**ENTRY, **SECRET})
    stored = schedules.get("digest").input
    assert "hidden-token" not in str(stored)
    page = admin_client.get(change_url("digest")).content.decode()
    assert "hidden-token" not in page
    assert str(stored["$enc"])[:20] not in page  # type: ignore[index, call-overload]
    save(admin_client, change_url("digest"), **{**ENTRY, **SECRET, "input": "", "expression": "@hourly"})
    assert (schedules.get("digest").input, schedules.get("digest").expression) == (stored, "@hourly")


def test_hidden_input_is_not_reused_for_another_job(admin_client: Client) -> None:
    save(admin_client, ADD, **{**ENTRY, **SECRET})
    preview = admin_client.post(change_url("digest"), {**ENTRY, "kind": "belay_testapp.plain", "input": ""})
    assert list(preview.context["form"].errors) == ["input"]
    save(
        admin_client,
        change_url("digest"),
        **{**ENTRY, "kind": "belay_testapp.plain", "input": '{"number": 1}'},
    )
    assert schedules.get("digest").input == {"number": 1}


def test_malformed_schedule_is_shown_as_invalid(admin_client: Client) -> None:
    hostile = "<script>alert(1)</script>"
    row = CronRow(name=hostile, expression="never", kind=hostile, input={}, opts=[1])  # type: ignore[arg-type]
    storage().put_cron(row, now=datetime.now(UTC))
    wait_for_index()
    listing = admin_client.get(reverse("admin:belay_cron_changelist"))
    (url,) = re.findall(r'<th scope="row"><a href="([^"]*)"', listing.content.decode())
    for page in (listing, admin_client.get(url)):
        assert page.status_code == 200
        assert hostile not in page.content.decode()
        assert " invalid " in page_text(page)
    assert admin_client.get(change_url("gone")).status_code == 302


@pytest.mark.parametrize("name", [".", ".."])
def test_dot_names_are_rejected(admin_client: Client, name: str) -> None:
    preview = admin_client.post(ADD, {**ENTRY, "name": name})
    assert preview.context["form"].errors["name"] == ["This name cannot be used in a URL."]
    schedules.put(name, "0 8 * * *", "belay_testapp.send_receipt", timezone="UTC", input={"order_id": 7})
    assert page_url("cron_change", name) == reverse("admin:belay_cron_changelist")


def test_blank_timezone_overrides_settings_with_utc(admin_client: Client) -> None:
    """The form must store UTC explicitly, or the schedule would inherit the time zone from settings."""
    entry = {"expression": "0 * * * *", "kind": "belay_testapp.plain", "input": {"number": 1}}
    with override_belay(CRONS={"nightly": {**entry, "timezone": "Asia/Tokyo"}}):
        data = {**entry, "input": '{"number": 1}', "catch_up": "latest", "timezone": ""}
        save(admin_client, change_url("nightly"), **data)
        assert schedules.get("nightly").timezone == "UTC"


def test_fixed_hour_needs_a_time_zone_outside_utc(admin_client: Client) -> None:
    form = admin_client.post(ADD, {**ENTRY, "timezone": ""}).context["form"]
    assert "needs a timezone" in form.errors["timezone"][0]
    assert (
        not admin_client.post(ADD, {**ENTRY, "timezone": "", "expression": "@hourly"}).context["form"].errors
    )


def get_history() -> list[str]:
    return [entry.change_message for entry in LogEntry.objects.filter(object_id="digest").order_by("pk")]


def test_history_has_the_changed_values_but_no_payloads(admin_client: Client) -> None:
    save(admin_client, ADD, **ENTRY)
    changes = {"timezone": "Asia/Tokyo", "catch_up": "all", "priority": "", "unique": "Jane Doe"}
    save(admin_client, change_url("digest"), **{**ENTRY, **changes, "input": '{"order_id": 987654321}'})
    assert get_history()[1] == (
        "Time zone changed from Europe/Berlin to Asia/Tokyo. Missed runs changed from “Skip all” to “Run all”. "
        "Priority cleared (was 2). Input changed. Unique key changed."
    )


def test_history_omits_what_changed_nothing(admin_client: Client) -> None:
    for url in (ADD, change_url("digest")):
        save(admin_client, url, **ENTRY, unique="key")
    assert run_action(admin_client, "resume") == "The schedule is not paused."
    for action, message in (("pause", "is already paused"), ("run", "No job was enqueued")):
        run_action(admin_client, action)
        assert message in run_action(admin_client, action)
    assert get_history()[1:] == ["Paused.", "Triggered manually."]


@pytest.mark.parametrize("is_manual", [False, True])
def test_overview_links_to_the_job_of_the_last_run(admin_client: Client, is_manual: bool) -> None:
    schedules.put("digest", "@hourly", "belay_testapp.plain", {"number": 1}, unique="key")
    now = datetime.now(UTC)
    first, skipped = (now.replace(microsecond=0) - timedelta(hours=hours) for hours in (2, 1))
    if is_manual:
        schedules.run_now("digest")
    for slot in (first, skipped):
        job = build_job(storage().list_crons()[0], now)
        storage().fire_crons([replace(job, cron_name="digest", cron_slot=slot)], now=now)
    wait_for_index()
    [handle] = belay.list_jobs()
    [(_, cells)] = admin_client.get(reverse("admin:belay_overview")).context["schedules"]
    assert page_url("job_change", handle.id) in cells["Last run"]
    last_run = schedules.get("digest").last_run
    assert last_run is not None
    assert last_run > skipped if is_manual else last_run == first
    for page in (LIST, change_url("digest")):
        assert last_run.isoformat() in admin_client.get(page).content.decode()


def test_deleting_the_override_keeps_the_pause(admin_client: Client) -> None:
    with override_belay(
        CRONS={"digest": {"expression": "@hourly", "kind": "belay_testapp.plain", "input": {"number": 1}}}
    ):
        run_action(admin_client, "pause")
        save(admin_client, change_url("digest"), **ENTRY)
        assert run_action(admin_client, "delete") == "The schedule follows its settings again, and is paused."
        assert "digest paused @hourly" in page_text(admin_client.get(LIST))


@pytest.mark.parametrize(
    ("params", "count", "first"),
    [
        ({}, 50, "Müller & Co"),
        ({"p": "3"}, 50, "customer-099"),
        ({"p": "99"}, 1, "customer-249"),
        ({"p": "x"}, 50, "Müller & Co"),
        ({"q": " CUSTOMER-24 "}, 10, "customer-240"),
        ({"q": "customer-", "p": "2"}, 50, "customer-050"),
        ({"q": "MÜLLER &"}, 1, "Müller & Co"),
        ({"q": "testapp.echo"}, 1, "Müller & Co"),
        ({"q": "plain 007"}, 1, "customer-007"),
        ({"q": "Jane Doe"}, 0, None),
        ({"q": "\0"}, 0, None),
    ],
)
def test_list_is_paged_and_searched(
    admin_client: Client, params: dict[str, str], count: int, first: str | None
) -> None:
    entry = {"expression": "@hourly", "kind": "belay_testapp.plain", "input": {"number": 1}}
    schedules.put("Müller & Co", "@hourly", "belay_testapp.echo", {"value": "Jane Doe"})
    with override_belay(CRONS={f"customer-{number:03}": entry for number in range(250)}):
        page = admin_client.get(LIST, params)
    names = re.findall(r'<th scope="row"><a href="[^"]*">([^<]*)', page.content.decode())
    assert (len(names), unescape(names[0]) if names else None) == (count, first)


def test_pages_of_one_schedule_do_not_read_the_others(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    schedules.put("other", "@hourly", "belay_testapp.echo", {"value": 1})
    monkeypatch.setattr(type(storage()), "list_crons", lambda _: pytest.fail("It read all."))
    assert "already exists" in page_text(admin_client.post(ADD, {**ENTRY, "name": "other"}))
    assert admin_client.get(page_url("cron_change", "other")).status_code == 200
    for action in ("pause", "resume", "run", "delete"):
        assert admin_client.post(page_url("cron_do", "other", action), {"sure": "1"}).status_code == 302
    assert not schedules.get_many(["other"])


@pytest.mark.parametrize("is_previewed", [False, True])
def test_form_that_was_opened_before_another_change_is_not_saved(
    admin_client: Client, is_previewed: bool
) -> None:
    def read(page: Any) -> dict[str, Any]:
        return {field.name: field.value() or "" for field in page.context["form"]} | {"priority": "5"}

    url = change_url("digest")
    save(admin_client, ADD, **ENTRY)
    stale = read(admin_client.get(url))
    if is_previewed:
        preview = admin_client.post(url, stale)
        stale = read(preview) | {"seen": preview.context["seen"]}
    save(admin_client, url, **{**ENTRY, "input": '{"order_id": 8}'})
    assert "Nothing was saved" in page_text(admin_client.post(url, stale, follow=True))
    assert schedules.get("digest").options["priority"] == 2
    current = read(admin_client.get(url))
    schedules.pause("digest")
    save(admin_client, url, **current)
    saved = schedules.get("digest")
    assert (saved.input, saved.options["priority"], saved.paused) == ({"order_id": 8}, 5, True)
