"""The admin treats a job that has continued as one job."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.test import Client
from django.urls import reverse

from django_belay import approvals, client, job
from django_belay.admin.actions import decisions
from django_belay.inspection.waiting import wait_for_index
from django_belay.records.retention import RetentionPolicy
from django_belay.testing import drain
from tests.admin.helpers import act, confirm, page_text, run_action
from tests.integration.manual_worker import storage

pytestmark = [pytest.mark.django_db, pytest.mark.release]


@job(kind="continued.crawl")
def crawl(ctx: Any, turn: int = 0, spawns: bool = True) -> None:
    if spawns:
        ctx.spawn("page", crawl, {"turn": 1, "spawns": False})
    if turn < 2:
        ctx.continue_as_new(turn=turn + 1, spawns=spawns)
    approvals.request("Go on?") if not spawns else ctx.wait_signal("go")


@pytest.fixture
def first() -> client.JobHandle:
    handle = crawl.enqueue()
    drain()
    wait_for_index()
    return handle


def read_badge(page: Any) -> str:
    return re.findall(r'belay-why-first"><span[^>]*>([^<]*)', page.content.decode())[0].lower()


def test_each_page_describes_its_own_row(admin_client: Client, first: client.JobHandle) -> None:
    _, second, latest = storage().list_links(first.id)
    url, latest_url = (reverse("admin:belay_job_change", args=[pk]) for pk in (first.id, latest))
    page = admin_client.get(url)
    assert read_badge(page) == "continued"
    assert "Waiting for" not in page_text(page)
    assert f"Next continuation {second} Latest continuation {latest} awaiting" in page_text(page)
    assert [button.url for button in page.context["leading_buttons"]] == [latest_url]
    page = admin_client.get(latest_url)
    assert read_badge(page) == "awaiting"
    assert f"Continuation of {second}" in page_text(page)
    assert "Latest continuation" not in page_text(page)

    first.cancel()
    storage().prune_jobs(
        RetentionPolicy({"cancelled": timedelta(0)}), now=datetime.now(UTC) + timedelta(days=1)
    )
    wait_for_index()
    assert read_badge(admin_client.get(url)) == "continued"


@pytest.mark.parametrize("is_first", [True, False])
def test_cancel_tree_covers_every_link(admin_client: Client, first: client.JobHandle, is_first: bool) -> None:
    page = act(admin_client, "cancel_tree", ids=first.id if is_first else first.job.id)
    assert "The selected jobs have 3 unfinished descendants." in page_text(page)
    assert confirm(admin_client, "cancel_tree", page) == ["4 jobs were cancelled."]
    assert client.list_jobs(states=["awaiting"]) == []


def test_fork_copies_the_row_that_was_checked(admin_client: Client, first: client.JobHandle) -> None:
    run_action(admin_client, "fork", first.id, step="$spawn:page")
    assert client.list_jobs(limit=1)[0].job.meta["$forked_from"]["job"] == first.id


def test_decision_of_a_childs_continuation_counts_as_the_childs(first: client.JobHandle) -> None:
    last_link, _ = client.list_jobs(parent_id=first.id)
    assert decisions.find_decided_predecessor(last_link.job) is None
    approvals.approve(last_link.id, by="ann")
    steps = client.get_steps(first.id)
    assert "$spawn:page" in [step.name for step in steps[decisions.count_undecided(steps) :]]
