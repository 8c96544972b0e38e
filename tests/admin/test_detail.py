"""The job detail page."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from html import unescape
from typing import Any

import pytest
from django.db import connection
from django.test import Client
from django.urls import reverse
from django.utils import translation

from django_belay import client as belay
from django_belay import conf, queues, schedules
from django_belay.admin.detail import queries
from django_belay.contract import envelope
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.storage.base import NewStep
from django_belay.testing import drain, simulated_time
from django_belay.testing.clock import SimClock
from tests.admin.detail_helpers import HOSTILE, in_order, read
from tests.admin.helpers import user_with
from tests.app import jobs, timeline_jobs
from tests.integration.manual_worker import claim, park, run, storage
from tests.integration.poison import insert_job
from tests.project_kind import User

pytestmark = [pytest.mark.django_db, pytest.mark.release]


@pytest.fixture
def clock() -> Iterator[SimClock]:
    with simulated_time() as simulated:
        yield simulated


def test_timeline_shows_full_history(admin_client: Client, clock: SimClock) -> None:
    job = timeline_jobs.story.enqueue(title="night")
    clock.advance(90)
    drain(with_scheduled=True)
    assert "Waiting for signal review until" in read(admin_client, job.id)
    clock.advance(3600)
    job.signal("review", {"stars": 5})
    drain(with_scheduled=True)
    page = read(admin_client, job.id)
    assert "succeeded Succeeded at" in page
    assert "$0.25 of $1.00 (25%) · 1,200 tokens" in page
    assert "2 child jobs 2 succeeded" in page
    assert in_order(
        page.partition("Timeline")[2],
        "Queued 1 min 30 s",
        'Step write "NIGHT"', "$0.25 · 1,200 tokens",
        "Attempt 1 failed ValueError: the printer is on fire", "Traceback",
        'Event 1 {"progress": 0.5}',
        "Spawned 2 child jobs: chapters",
        "Wait for child jobs",
        "Slept until", "dry the ink 10 min",
        "Child job ", "succeeded",
        'Resumed with signal review {"stars": 5} 1 h',
        'Received signal review {"stars": 5}',
        "Succeeded",
    )  # fmt: skip


def test_amounts_are_localized(admin_client: Client, clock: SimClock) -> None:
    job = timeline_jobs.story.enqueue(title="night")
    clock.advance(90)
    drain(with_scheduled=True)
    with translation.override("de"):
        page = read(admin_client, job.id)
    assert "0,25 $ von 1,00 $ (25 %) · 1.200 Tokens" in page
    assert "1 Min. 30 Sek." in page


def test_status_explains_why_job_is_not_running(admin_client: Client, clock: SimClock) -> None:
    scheduled = jobs.echo.using(run_after=timedelta(hours=2)).enqueue(1)
    assert "Scheduled for" in (page := read(admin_client, scheduled.id))
    assert "(in 2 h)" in page
    failing = timeline_jobs.story.enqueue(title="x")
    assert "Due since" in read(admin_client, failing.id)
    drain()
    page = read(admin_client, failing.id)
    assert "Attempt 1 failed. The next attempt is scheduled for" in page
    assert "ValueError: the printer is on fire" in page
    queues.pause("default")
    assert "The queue is paused" in read(admin_client, failing.id)


def test_status_shows_worker_and_expired_lease(admin_client: Client, clock: SimClock) -> None:
    job = jobs.echo.enqueue(1)
    claim(now=clock.now())
    assert "Attempt 1 is running on tests" in read(admin_client, job.id)
    clock.advance(60)
    assert "The lease held by worker tests expired at" in read(admin_client, job.id)


def test_held_job_lists_dependencies(admin_client: Client) -> None:
    from django_belay import Workflow

    flow = Workflow("release")
    build = flow.add("build", jobs.echo, 1)
    flow.add("publish", jobs.echo, 2, deps=[build])
    handle = flow.enqueue()
    page = read(admin_client, handle.job("publish").id)
    assert "Waiting for 1 dependency to finish. build ready" in page


def test_debounced_jobs_link_to_each_other(admin_client: Client) -> None:
    first = jobs.echo.using(debounce=0).enqueue(1)
    assert "The job is debounced. Another call replaces its arguments" in read(admin_client, first.id)
    claim()
    second = jobs.echo.using(debounce=0).enqueue(1)
    assert f"Next run {second.id}" in read(admin_client, first.id)
    page = read(admin_client, second.id)
    assert "It will start after the current run has finished." in page
    assert f"Current run {first.id}" in page


def test_serial_job_links_to_the_job_that_it_waits_for(admin_client: Client) -> None:
    first, _, third = (jobs.echo.using(serial="account").enqueue(n) for n in range(3))
    page = read(admin_client, third.id)
    assert "It will start after the earlier jobs with its key have finished." in page
    assert f"Waiting for {first.id}" in page


def test_error_code_is_shown_as_text(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    run(Failed(error={"error": "lease_expired", "at": "2026-01-01T00:00:00Z"}))
    page = read(admin_client, job.id)
    assert "Worker lost (lease expired)" in page
    assert "lease_expired" not in page.partition("All columns")[0]


@pytest.mark.postgres
def test_thousand_separator_does_not_affect_ids_or_svg(admin_client: Client, settings: Any) -> None:
    settings.USE_THOUSAND_SEPARATOR = True
    ids = [insert_job(id=4_700 + n, workflow_id="w", wf_name=f"m{n}", kind="odd") for n in range(20)]
    page = admin_client.get(reverse("admin:belay_job_change", args=ids[:1])).content.decode()
    forms = re.findall(r'action="([^"]*/cancel/)">.*?name="ids" value="([^"]*)"', page)
    assert [admin_client.post(url, {"ids": value}).status_code for url, value in forms] == [200]
    workflow = admin_client.get(reverse("admin:belay_job_workflow"), {"id": "w"}).content.decode()
    listing = admin_client.get(reverse("admin:belay_job_changelist")).content.decode()
    for text in (page, workflow, listing):
        assert "4700" in text
        assert not re.search(r"\d,\d{3}", text)


@pytest.mark.django_db(transaction=True)
def test_job_page_without_use_tz(admin_client: Client, settings: Any) -> None:
    settings.USE_TZ = False
    connection.close()  # The connection caches its time zone handling.
    with simulated_time(datetime(2026, 7, 21, 12, tzinfo=UTC)):  # Another year's dates have another format.
        job = timeline_jobs.story.enqueue(title="night")
        drain(with_scheduled=True)
        page = read(admin_client, job.id)
        connection.close()
    assert re.search(r"Waiting for signal review until \w+ \d+, [\d:]{8} \(in 2 d\)", page)


def test_timeline_payloads_require_permission(viewer: Client, admin_client: Client, clock: SimClock) -> None:
    job = timeline_jobs.story.enqueue(title="hush")
    drain(with_scheduled=True)
    job.signal("review", {"verdict": "hush"})
    drain(with_scheduled=True)
    belay.steer(job.id, "hush")
    for page in ("change", "progress"):
        text = read(viewer, job.id, page)
        assert "hush" not in text.lower()
        assert "printer" not in text
        assert in_order(text, "Step write", "Attempt 1 failed", "Spawned 2 child jobs", "Resumed with signal")
        assert "hush" in read(admin_client, job.id, page)
    value = reverse("admin:belay_job_value", args=[job.id])
    assert viewer.get(value, {"of": "input"}).status_code == 403


@pytest.mark.parametrize("page", ["change", "progress", "value", "tree"])
def test_job_pages_require_view_permission(client: Client, page: str) -> None:
    job = jobs.echo.enqueue(1)
    client.force_login(User.objects.create_user("guest", is_staff=True))
    assert client.get(reverse(f"admin:belay_job_{page}", args=[job.id])).status_code == 403


@pytest.mark.parametrize("model", ["queue", "cron"])
def test_job_links_require_view_permission(admin_client: Client, model: str) -> None:
    schedules.put("mail", "@daily", "belay_testapp.plain", {"number": 1}, timezone="UTC")
    page, link = reverse(f"admin:belay_{model}_change", args=["mail"]), reverse("admin:belay_job_changelist")
    assert f'href="{link}?' in admin_client.get(page).content.decode()
    assert f'href="{link}?' not in user_with(f"view_{model}").get(page).content.decode()


def test_queue_and_schedule_links_require_view_permission(viewer: Client, admin_client: Client) -> None:
    schedules.put("digest", "0 8 * * *", "belay_testapp.echo", timezone="UTC", input={"value": 1})
    job = schedules.run_now("digest")
    links = [
        reverse("admin:belay_queue_change", args=["default"]),
        reverse("admin:belay_cron_change", args=["digest"]),
    ]
    for page in ("change", "progress"):
        url = reverse(f"admin:belay_job_{page}", args=[job.id])
        visible = admin_client.get(url).content.decode()
        assert all(f'href="{link}"' in visible for link in links)
        hidden = viewer.get(url).content.decode()
        assert not any(link in hidden for link in links)
        assert "digest" in hidden


def test_encrypted_inputs_are_never_shown(admin_client: Client) -> None:
    job = jobs.secret.enqueue("a token to hide")
    page = admin_client.get(reverse("admin:belay_job_change", args=[job.id])).content.decode()
    value = admin_client.get(reverse("admin:belay_job_value", args=[job.id]), {"of": "input"})
    for text in (page, value.content.decode()):
        assert "Encrypted" in text
        assert "$enc" not in text
        assert "a token to hide" not in text


def test_stored_values_are_escaped(admin_client: Client) -> None:
    job = belay.enqueue_job(HOSTILE, {"value": HOSTILE}, queue=HOSTILE)
    now = conf.clock().now()
    storage().put_step(job.id, NewStep(name=HOSTILE, value=envelope.encode(HOSTILE)), now=now)
    storage().put_step(job.id, NewStep(name=f"$sleep:{HOSTILE}", value=b'"2026-01-01T00:00:00Z"'), now=now)
    storage().append_event(job.id, HOSTILE, now=now)
    belay.signal(job.id, HOSTILE, HOSTILE)
    run(Failed(error={"error": HOSTILE, "traceback": HOSTILE, "attempt": HOSTILE}), queue=HOSTILE)
    page = admin_client.get(reverse("admin:belay_job_change", args=[job.id])).content.decode()
    assert page.count("&lt;script&gt;alert(1)") > 10
    assert "<script>alert" not in page
    assert "\u202e" not in page.partition("Timeline")[2].partition("All columns")[0]


ETF = {
    "map": b"\x83t\x00\x00\x00\x01w\x05totala\x2a",
    "pid": b"\x83Xw\x0dnonode@nohost" + b"\x00\x00\x00\x58" + b"\x00" * 8,
    "broken": b"\x83t\xff\xff\xff\xff",
    "$sleep:nap": b"\x83m\x00\x00\x00\x05hello",
}


def test_invisible_characters_in_kind_are_escaped(admin_client: Client) -> None:
    page = read(admin_client, belay.enqueue_job("shop.\u202epay", {}).id)
    assert "shop.\\u202epay" in page
    assert "\u202e" not in page


def test_etf_values_are_decoded_or_shown_as_bytes(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    for name, value in ETF.items():
        storage().put_step(job.id, NewStep(name=name, value=value), now=conf.clock().now())
    run(Succeeded(ETF["pid"]))
    page = read(admin_client, job.id)
    assert in_order(page, "Step map", '{"total": 42}', "Step pid", "Cannot decode", "83 58 77")
    assert in_order(page, "Internal step $sleep:nap", '"hello"')
    value = admin_client.get(
        reverse("admin:belay_job_value", args=[job.id]), {"of": "step", "name": "pid"}
    ).content.decode()
    assert '"base64"' in value


def test_large_value_links_to_full_text(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    step = NewStep(name="much & more", value=envelope.encode({"text": "x" * 100_000}))
    storage().put_step(job.id, step, now=conf.clock().now())
    page = admin_client.get(reverse("admin:belay_job_change", args=[job.id])).content.decode()
    assert len(page) < 50_000
    (url,) = re.findall(r'href="([^"]+of=step[^"]+)"', page)
    response = admin_client.get(unescape(url))
    assert response.headers["Content-Type"] == "text/plain; charset=utf-8"
    assert "x" * 100_000 in response.content.decode()


def test_missing_value_returns_404(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    url = reverse("admin:belay_job_value", args=[job.id])
    for query in ({}, {"of": "step", "name": "x"}, {"of": "event", "name": "x"}, {"of": "password"}):
        assert admin_client.get(url, query).status_code == 404


@pytest.mark.postgres
def test_malformed_job_is_displayed(admin_client: Client) -> None:
    from tests.integration.storage.foreign_rows_helpers import add_step, insert

    job_id = insert(
        state="last_error", ready_at="infinity", started_at="294276-01-01", errors='[1, {"at": "x"}, null]',
        parent_id=77, workflow_id="w", wf_deps=["gone"], input='{"a": 1e999}', unique_key="k", cron_name="c",
    )  # fmt: skip
    add_step(job_id, 1, "$await:x:1:until", b'{"until": "0001-01-01T00:00:00+23:00"}')
    page = read(admin_client, job_id)
    assert "last_error Unknown state" in page
    assert "77 (no longer exists)" in page


def add_history(job_id: int, steps: int, events: int) -> None:
    for number in range(steps):
        step = NewStep(name=f"s{number}", value=b"%d" % number)
        storage().put_step(job_id, step, now=conf.clock().now())
    for number in range(events):
        storage().append_event(job_id, number, now=conf.clock().now())


def test_step_history_is_paginated(admin_client: Client, clock: SimClock, monkeypatch: Any) -> None:
    monkeypatch.setattr(queries, "STEPS_PER_PAGE", 3)
    job = jobs.echo.enqueue(1)
    for number in range(5):
        clock.advance(1)
        storage().put_step(job.id, NewStep(name=f"s{number}", value=b"1"), now=clock.now())
    newest = read(admin_client, job.id)
    assert in_order(newest, "Step s2 ", "Step s4 ", "Earlier steps")
    assert "Step s1 " not in newest
    assert "Queued" not in newest
    oldest = read(admin_client, job.id, back=1)
    assert in_order(oldest, "Queued", "Step s0", "Step s1", "Later steps")
    assert "Step s2 " not in oldest


def test_large_spawn_shows_child_count(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    ids = envelope.encode(list(range(1_000_000, 1_020_000)))
    storage().put_step(job.id, NewStep(name="$spawn:fan", value=ids), now=conf.clock().now())
    assert "Spawned 20,000 child jobs: fan" in read(admin_client, job.id)


def test_events_are_folded_and_paginated(admin_client: Client, monkeypatch: Any) -> None:
    monkeypatch.setattr(queries, "EVENTS_PER_PAGE", 4)
    job = jobs.echo.enqueue(1)
    add_history(job.id, 0, 6)
    assert in_order(read(admin_client, job.id), "Events ×4+ 5", "Earlier events")
    assert in_order(read(admin_client, job.id, row="event:"), "Event 3 2", "Event 6 5")
    earlier = read(admin_client, job.id, events=3)
    assert in_order(earlier, "Event 1 0", "Event 2 1", "Latest events")
    assert "Event 3 " not in earlier


def test_detail_query_count_is_bounded(admin_client: Client, django_assert_max_num_queries: Any) -> None:
    job = timeline_jobs.story.enqueue(title="x")
    drain(with_scheduled=True)
    add_history(job.id, 30, 30)
    read(admin_client, job.id)
    with django_assert_max_num_queries(23):
        read(admin_client, job.id, _changelist_filters="state=awaiting")


def test_previous_and_next_links_respect_list_filters(admin_client: Client, clock: SimClock) -> None:
    handles = []
    for number in range(4):
        clock.advance(3600)  # On the journal, IDs are based on time, so this leaves large gaps.
        handles.append(jobs.echo.enqueue(number))
    older, skipped, job, newer = handles
    skipped.cancel()
    url = reverse("admin:belay_job_change", args=[job.id])
    page = admin_client.get(url, {"_changelist_filters": "state=ready"}).content.decode()
    links = dict(re.findall(r'rel="(prev|next)" href="([^"?]+)\?_changelist_filters=state%3Dready"', page))
    assert links == {
        "prev": reverse("admin:belay_job_change", args=[newer.id]),
        "next": reverse("admin:belay_job_change", args=[older.id]),
    }
    assert admin_client.get(url, {"_changelist_filters": "nonsense__x=1"}).status_code == 200


def test_only_available_actions_have_buttons(admin_client: Client, viewer: Client) -> None:
    job = jobs.echo.enqueue(1)
    park("go")
    page = admin_client.get(reverse("admin:belay_job_change", args=[job.id])).content.decode()
    cancel = reverse("admin:belay_job_act", args=["cancel"])
    retry = reverse("admin:belay_job_act", args=["retry"])
    assert f'<form method="post" action="{cancel}">' in page
    assert retry not in page
    assert cancel not in viewer.get(reverse("admin:belay_job_change", args=[job.id])).content.decode()


def test_live_updates_stop_when_job_finishes(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    progress = reverse("admin:belay_job_progress", args=[job.id])
    assert f'data-belay-follow="{progress}"' in admin_client.get(progress).content.decode()
    drain()
    finished = admin_client.get(progress).content.decode()
    assert "Succeeded at" in finished
    assert "data-belay-follow" not in finished


def test_missing_job_redirects_or_returns_404(admin_client: Client) -> None:
    for key in ("1", "x", "9" * 30):
        assert admin_client.get(reverse("admin:belay_job_change", args=[key])).status_code == 302
    for page in ("progress", "tree"):
        assert admin_client.get(reverse(f"admin:belay_job_{page}", args=[1])).status_code == 404
