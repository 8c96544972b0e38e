"""How the admin and the commands show a partitioned queue's options and busiest keys."""

from __future__ import annotations

import json
from datetime import timedelta

import pytest
from django.urls import reverse

from django_belay import conf, queues
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Awaiting
from django_belay.exceptions import InvalidQueue
from django_belay.inspection.waiting import wait_for_index
from django_belay.queries import keys
from django_belay.testing import drain, override_belay
from tests.admin.helpers import page_text, user_with
from tests.admin.queue_keys_helpers import command
from tests.app import jobs
from tests.integration.manual_worker import claim, run, storage

pytestmark = pytest.mark.django_db

PAGE = reverse("admin:belay_queue_change", args=["imports"])


@pytest.fixture(autouse=True)
def fair_queue():
    with override_belay(
        QUEUES={"imports": {"partition": ("meta", "tenant"), "fair": True, "total_limit": 2}}
    ):
        yield


def add(*tenants, key="tenant", **columns):
    new = [
        NewJob(kind=jobs.plain.kind, queue="imports", input={"number": 1}, meta={key: tenant}, **columns)
        for tenant in tenants
    ]
    inserted = storage().insert_jobs(new, now=conf.clock().now())
    wait_for_index(5)
    return [job.job_id for job in inserted]


def read_busiest():
    return json.loads(command("belay_stats", "--format=json"))["queues"][0]["busiest"]


def test_busiest_keys_require_the_payload_permission(admin_client):
    add(*["Acme Ltd"] * 4, 7, "7", True, None)
    run(Awaiting(scope="s", name="go", read_scopes=("s",), deadline=None), "imports")
    claim("imports", take=1)
    add(*["later"] * 9, ready_at=conf.clock().now() + timedelta(days=1))
    rows = "Acme Ltd 2 1 0 1 7 2 0 0 0 {} 1 0 0 0 true 1 0 0 0 later 0 0 9 0"
    assert rows.format("(no key)") in page_text(admin_client.get(PAGE))
    assert rows.format("-") in command("belay_stats")
    text = page_text(user_with("view_queue", "view_job").get(PAGE))
    assert "Keys take turns" in text
    assert "Acme Ltd" not in text


def test_keys_are_escaped_masked_and_truncated(admin_client):
    add("<i>\x1b\u202e", "https://jane:correcthorse@example.com", "x" * 5000)
    page = admin_client.get(PAGE).content.decode()
    assert "&lt;i&gt;" in page
    for text in (page, command("belay_stats"), command("belay_stats", "--format=jsonl")):
        assert not [part for part in ("\x1b", "\u202e", "correcthorse", "x" * 101) if part in text]


@pytest.mark.parametrize(("name", "shown"), [("api_key", "***"), ("0", "acme"), ('a."b%s', "acme")])
def test_name_of_the_key(name, shown):
    queues.put("imports", partition=("meta", name))
    add("acme", key=name)
    assert [item["key"] for item in read_busiest()["keys"]] == [shown]


def test_counting_is_bounded(admin_client, monkeypatch):
    monkeypatch.setattr(keys, "MAX_JOBS", 3)
    add(*"aaaaa")
    counts = {"key": "a", "ready": 3, "running": 0, "scheduled": 0, "awaiting": 0}
    assert read_busiest() == {"keys": [counts], "stopped_at": 3}
    assert "Counting stopped at 3 jobs" in page_text(admin_client.get(PAGE))


def test_override_keeps_the_options_and_cannot_store_them(admin_client):
    assert queues.put("imports", global_limit=1).opts == {"global_limit": 1}
    assert "Total limit: 2 Global concurrency: 1 per tenant" in page_text(admin_client.get(PAGE))
    overview = page_text(admin_client.get(reverse("admin:belay_overview")))
    assert "Total limit: 0 of 2; Global concurrency: 1 per tenant; Keys take turns" in overview
    assert '1 per key, 2 in total - ["meta", "tenant"], fair' in command("belay_queue", "list")
    assert '"total_limit": 2, "fair": true' in command("belay_queue", "list", "--format=json")
    with pytest.raises(InvalidQueue, match="fair cannot be set at run time"):
        queues.put("imports", fair=True)


def test_waiting_job_is_explained(admin_client):
    url = reverse("admin:belay_job_change", args=[add(*"abc")[-1]])
    assert "take turns, so newer jobs may start first" in page_text(admin_client.get(url))
    claim("imports", take=2)
    wait_for_index(5)
    assert "The total limit of 2 holds jobs back." in page_text(admin_client.get(url))


def test_turns_continue_from_one_drain_to_the_next():
    add(*"aaabbb")
    drain(limit=1)
    drain(limit=1)
    wait_for_index(5)
    assert [item["ready"] for item in read_busiest()["keys"]] == [2, 2]
