"""An action on many jobs: cut into requests, interrupted, gone on with."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection, connections
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from django.utils import timezone

from django_belay import client as belay
from django_belay.admin import job_query
from django_belay.admin.actions import progress, scope
from django_belay.admin.actions.definitions import ACTIONS
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Retried, Succeeded
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.storage.base import Ack
from tests.admin.helpers import act, confirm, failed, go_on, insert, signed, text_of
from tests.app import jobs
from tests.integration.manual_worker import claim, end, storage

pytestmark = pytest.mark.django_db

FAILED = Failed(error={"error": "boom"})
Cut = Callable[..., None]


@pytest.fixture
def cut(monkeypatch: pytest.MonkeyPatch) -> Cut:
    """Makes batches of so many jobs, one a request."""

    def cut_(name: str, batch_size: int, *, page: int = 500, members: int = 5_000) -> None:
        monkeypatch.setattr(progress, "REQUEST_S", 0.0)
        monkeypatch.setattr(scope, "MAX_PINNED_IDS", 0)
        monkeypatch.setattr(progress, "PAGE_SIZE", page)
        monkeypatch.setattr(progress, "MAX_MEMBERS", members)
        monkeypatch.setitem(ACTIONS, name, replace(ACTIONS[name], batch_size=batch_size))  # type: ignore[arg-type]

    return cut_


def states(ids: Sequence[int]) -> list[str]:
    found = {row.id: row.state for row in belay.list_jobs(ids=ids)}
    return [found[job_id] for job_id in ids]


def fail_all(count: int) -> list[int]:
    ids = list(jobs.echo.enqueue_many([{"value": n % 4} for n in range(count)]).ids)
    for job in claim(take=count):
        end(job, FAILED)
    wait_for_index()
    return ids


def ask_for_failed(client: Client, name: str = "retry") -> Any:
    return act(client, name, query="state__exact=failed")


def test_all_that_match_are_done_request_by_request(admin_client: Client, cut: Cut) -> None:
    ids = fail_all(7)
    cut("retry", 2)
    page = ask_for_failed(admin_client)
    assert "Retry 7 jobs" in text_of(page)
    half = act(admin_client, "retry", run=signed(page))
    assert "Jobs processed: 2 of 7." in text_of(half)
    assert states(ids) == ["ready"] * 2 + ["failed"] * 5
    said, _ = go_on(admin_client, "retry", half)
    assert said == ["7 jobs were retried."]
    assert states(ids) == ["ready"] * 7
    assert LogEntry.objects.count() == 7


def test_the_lists_menu_takes_all_that_match(admin_client: Client) -> None:
    ids = fail_all(3)
    other = jobs.echo.enqueue(1)
    menu = {"action": "retry", "select_across": "1", "_selected_action": ids[:1], "index": "0"}
    page = admin_client.post(reverse("admin:belay_job_changelist") + "?state__exact=failed", menu)
    assert "Retry 3 jobs" in text_of(page)
    answer = act(admin_client, "retry", run=signed(page))
    assert answer.url == reverse("admin:belay_job_changelist") + "?state__exact=failed"
    assert states([*ids, other.id]) == ["ready"] * 4


@pytest.mark.parametrize("batch_size", [1, 100])
def test_what_no_index_serves_is_looked_for_part_by_part(
    admin_client: Client, cut: Cut, monkeypatch: pytest.MonkeyPatch, batch_size: int
) -> None:
    monkeypatch.setattr(job_query, "SCAN_LIMIT", 2)
    monkeypatch.setattr(job_query, "INDEXED_SCAN_LIMIT", 2)
    ids = fail_all(9)
    cut("retry", batch_size)
    page = act(admin_client, "retry", query="errors=yes&q=value%3D0")
    assert "Retry 3 jobs" in text_of(page)
    assert confirm(admin_client, "retry", page) == ["3 jobs were retried."]
    assert [state == "ready" for state in states(ids)] == [n % 4 == 0 for n in range(9)]


def test_a_count_that_ended_early_says_so(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scope, "MAX_COUNTED", 2)
    monkeypatch.setattr(scope, "MAX_COUNTED_SKIPS", 1)
    ids = [*fail_all(3), *jobs.echo.enqueue_many([{"value": n} for n in range(2)]).ids]
    wait_for_index()
    page = act(admin_client, "retry", query="")
    assert "Retry 2+ jobs" in text_of(page)
    assert confirm(admin_client, "retry", page) == [
        "3 jobs were retried.",
        "1+ job was skipped because its state is “ready”.",
    ]
    assert states(ids) == ["ready"] * 5


def test_what_was_not_searched_is_left_alone_and_told(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scope, "MAX_COUNTED", 2)
    ids = fail_all(5)
    page = act(admin_client, "retry", query="errors=yes")
    assert "Retry 2 jobs" in text_of(page)
    assert f"only jobs with ID {ids[3]} or higher are included" in text_of(page)
    assert confirm(admin_client, "retry", page) == ["2 jobs were retried."]
    assert states(ids) == ["failed"] * 3 + ["ready"] * 2


def test_after_a_stop_the_same_action_goes_on_with_the_rest(admin_client: Client, cut: Cut) -> None:
    ids = fail_all(5)
    cut("retry", 2)
    act(admin_client, "retry", run=signed(ask_for_failed(admin_client)))
    wait_for_index()
    page = ask_for_failed(admin_client)
    assert "Retry 3 jobs" in text_of(page)
    assert confirm(admin_client, "retry", page) == ["3 jobs were retried."]
    assert states(ids) == ["ready"] * 5


@pytest.fixture
def tree() -> list[int]:
    """A job that has ended, five children, one of which has ended, and a child of each of these."""
    root = jobs.echo.enqueue(1).id
    end(claim(take=1)[0], Succeeded(b"1"))
    children = [insert(parent_id=root) for _ in range(5)]
    end(claim(take=1)[0], Succeeded(b"1"))
    ids = [root, *children, *(insert(parent_id=child) for child in children)]
    wait_for_index()
    return ids


def test_a_tree_is_cancelled_request_by_request(admin_client: Client, cut: Cut, tree: list[int]) -> None:
    cut("cancel_tree", 1, page=2)
    page = act(admin_client, "cancel_tree", ids=tree[0])
    half = act(admin_client, "cancel_tree", run=signed(page))
    assert "Processed 1 job. Now processing descendants." in text_of(half)
    assert 0 < states(tree).count("cancelled") < 4
    said, requests = go_on(admin_client, "cancel_tree", half)
    assert said[0] == "9 jobs were cancelled."
    assert requests > 4
    assert states(tree) == ["succeeded"] * 2 + ["cancelled"] * 9
    assert LogEntry.objects.count() == 9


def test_a_tree_that_was_cancelled_in_part_is_gone_on_with(
    admin_client: Client, cut: Cut, tree: list[int]
) -> None:
    cut("cancel_tree", 1, page=2)
    act(admin_client, "cancel_tree", run=signed(act(admin_client, "cancel_tree", ids=tree[0])))
    wait_for_index()
    confirm(admin_client, "cancel_tree", act(admin_client, "cancel_tree", ids=tree[0]))
    assert states(tree) == ["succeeded"] * 2 + ["cancelled"] * 9


def test_a_page_sent_twice_does_nothing_twice(admin_client: Client, cut: Cut) -> None:
    ids = fail_all(4)
    cut("retry", 2)
    page = ask_for_failed(admin_client)
    act(admin_client, "retry", run=signed(page))
    wait_for_index()
    said = confirm(admin_client, "retry", page)
    assert said == [
        "2 jobs were retried.",
        "2 jobs were skipped because their state changed in the meantime.",
    ]
    assert states(ids) == ["ready"] * 4


def test_what_came_after_the_question_is_left_alone(admin_client: Client) -> None:
    running_now = jobs.echo.enqueue(0)
    (claimed,) = claim()
    ids = fail_all(2)
    page = ask_for_failed(admin_client)
    end(claimed, FAILED)  # an older job, but it failed later
    late = failed()
    wait_for_index()
    assert confirm(admin_client, "retry", page) == ["2 jobs were retried."]
    assert states([*ids, running_now.id, late]) == ["ready", "ready", "failed", "failed"]


def test_what_matches_only_after_the_question_is_left_alone(admin_client: Client) -> None:
    running_now = insert()
    (claimed,) = claim()
    waiting = insert()
    wait_for_index()
    page = act(admin_client, "cancel", query="state=ready")
    end(claimed, Retried(ready_at=timezone.now(), error={"error": "busy"}))
    wait_for_index()
    assert confirm(admin_client, "cancel", page) == ["1 job was cancelled."]
    assert states([running_now, waiting]) == ["ready", "cancelled"]


@pytest.mark.postgres  # a journal drops what it prunes at once
def test_a_search_for_a_key_that_is_gone_by_now_means_no_kind(admin_client: Client) -> None:
    others = fail_all(2)
    old = timezone.now() - timedelta(days=2)
    storage().insert_jobs([NewJob(kind="k", unique_key="belay_testapp.echo")], now=old)
    storage().ack(Ack(lease=Lease.from_job(*claim(now=old)), outcome=FAILED), now=old)
    wait_for_index()
    page = act(admin_client, "erase", query="q=belay_testapp.echo")
    assert "Erase the payload of 1 job" in text_of(page)
    assert storage().prune_jobs({"failed": timedelta(days=1)}, now=timezone.now()) == 1
    wait_for_index()
    assert confirm(admin_client, "erase", page)[0] == "The payloads of 0 jobs were erased."
    assert [belay.get_row(job_id).input for job_id in others] == [{"value": 0}, {"value": 1}]


def test_an_outage_half_way_loses_nothing(
    admin_client: Client, cut: Cut, monkeypatch: pytest.MonkeyPatch
) -> None:
    from django_belay.exceptions import Unavailable

    fail_all(4)
    cut("retry", 2)
    action = ACTIONS["retry"]
    half = act(admin_client, "retry", run=signed(ask_for_failed(admin_client)))

    def refuse(ids: Any, given: Any) -> Any:
        raise Unavailable("the database does not answer")

    monkeypatch.setitem(ACTIONS, "retry", replace(action, perform=refuse))  # type: ignore[arg-type]
    halted = act(admin_client, "retry", run=signed(half))
    assert "the database does not answer" in text_of(halted)
    assert "Jobs processed: 2 of 4." in text_of(halted)
    monkeypatch.setitem(ACTIONS, "retry", action)  # type: ignore[arg-type]
    assert go_on(admin_client, "retry", halted)[0] == ["4 jobs were retried."]


def test_a_script_learns_that_all_is_done(admin_client: Client) -> None:
    page = act(admin_client, "retry", ids=fail_all(1))
    answer = admin_client.post(
        reverse("admin:belay_job_act", args=["retry"]), {"run": signed(page)}, headers={"X-Belay-Run": "1"}
    )
    assert answer.status_code == 204
    listing = admin_client.get(reverse("admin:belay_job_changelist"))
    assert "1 job was retried." in text_of(listing)


def test_a_request_costs_the_same_for_any_number_of_jobs(admin_client: Client) -> None:
    counts = []
    for number in (1, 2, 40):  # the first one may have to look up content types
        page = act(
            admin_client, "cancel", ids=jobs.echo.enqueue_many([{"value": n} for n in range(number)]).ids
        )
        with CaptureQueriesContext(connection) as queries:
            confirm(admin_client, "cancel", page)
        counts.append(len(queries))
    assert counts[1] == counts[2]


# -- workflows --------------------------------------------------------------------------


def insert_chain(length: int, *, ignore: tuple[str, ...] = (), first_has_least: bool = False) -> list[int]:
    """Members that each wait for the one before; their ids, first to run first."""
    order = range(length) if first_has_least else reversed(range(length))
    members = [
        NewJob(
            kind="belay_testapp.echo",
            input={"value": n},
            workflow_id="chain",
            wf_name=f"m{n}",
            wf_deps=(f"m{n - 1}",) if n else (),
            wf_ignore=ignore,
            state="held" if n else "ready",
        )
        for n in order
    ]
    ids = [answer.job_id for answer in storage().insert_jobs(members, now=timezone.now())]
    return ids if first_has_least else ids[::-1]


@pytest.mark.parametrize("sizes", [(1, 500, 5_000), (2, 3, 5_000), (3, 2, 2), (100, 500, 5_000)])
def test_a_workflow_is_retried_whole_wherever_batches_end(
    admin_client: Client, cut: Cut, sizes: tuple[int, int, int]
) -> None:
    chain = insert_chain(6)
    (first,) = claim()
    end(first, FAILED)
    alone = fail_all(3)
    assert states(chain) == ["failed"] + ["cancelled"] * 5
    cut("retry", sizes[0], page=sizes[1], members=sizes[2])
    page = act(admin_client, "retry", query="")
    assert confirm(admin_client, "retry", page) == ["9 jobs were retried."]
    assert states(chain) == ["ready"] + ["held"] * 5
    assert states(alone) == ["ready"] * 3


def test_members_that_cannot_run_are_named(admin_client: Client, cut: Cut) -> None:
    chain = insert_chain(3)
    (first,) = claim()
    end(first, FAILED)
    wait_for_index()
    cut("retry", 1)
    said = confirm(admin_client, "retry", act(admin_client, "retry", ids=chain[1:]))
    assert said[0] == "0 jobs were retried."
    assert "2 jobs were cancelled again because a dependency failed" in said[1]


@pytest.mark.parametrize("batch_size", [1, 2, 100])
def test_no_member_runs_before_its_turn_to_be_cancelled(
    admin_client: Client, cut: Cut, batch_size: int
) -> None:
    chain = insert_chain(4, ignore=("cancelled", "failed"), first_has_least=True)
    wait_for_index()
    cut("cancel", batch_size)
    page = act(admin_client, "cancel", query="")
    half = act(admin_client, "cancel", run=signed(page))
    assert [job.id for job in claim()] in ([chain[0]], [])
    if half.status_code == 200:
        go_on(admin_client, "cancel", half)
    assert set(states(chain)) <= {"cancelled", "running"}


def test_a_job_that_succeeded_meanwhile_is_counted(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "freeze", ids=job.id)
    (claimed,) = claim()
    end(claimed, Succeeded(b"1"))
    wait_for_index()
    assert confirm(admin_client, "freeze", page) == [
        "0 jobs were frozen.",
        "1 job was skipped because its state changed in the meantime.",
    ]
    assert Job.objects.get(pk=job.id).state == "succeeded"


def test_requests_that_are_transactions_do_not_hold_it_up(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", True)
    ids = fail_all(1)
    assert confirm(admin_client, "retry", act(admin_client, "retry", ids=ids)) == ["1 job was retried."]
    assert confirm(admin_client, "freeze", act(admin_client, "freeze", ids=ids)) == ["1 job was frozen."]
    assert states(ids) == ["paused"]
