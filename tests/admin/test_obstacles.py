"""Every page and command gives the same reason why due jobs wait, and it is the one that a claim finds."""

from __future__ import annotations

from datetime import timedelta
from html import unescape

import pytest
from django.urls import reverse
from django.views.decorators.debug import sensitive_variables

from django_belay import conf, job, queues
from django_belay.contract.job import NewJob
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.storage.base import ClaimRound, Demand, NodeRow
from tests.admin.helpers import page_text, user_with
from tests.admin.queue_keys_helpers import command
from tests.behaviour.operations import claim_under_limits
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

BY_TENANT = {"partition": ("input", "tenant")}
HOURLY = {"allowed": 2, "period": 3600}
NO_HELP = " Another worker would not help."
SLOTS = "All worker slots are busy. Add a worker or increase the queue's concurrency."
#: The queue's options, the worker's slots, the tenants whose jobs start, those whose jobs wait, and the reason.
CASES = {
    "slots": ({}, 2, "aa", "a", SLOTS),
    "free slots": ({}, 2, "", "a", "Jobs could start, and workers have free slots. Check the worker logs."),
    "global limit": ({"global_limit": 2}, 2, "aa", "a", f"The global concurrency limit of 2 holds jobs back.{NO_HELP}"),
    "unused limit": ({"global_limit": 9}, 2, "aa", "a", SLOTS),
    "rate": ({"rate": HOURLY}, 2, "aa", "a", f"The rate limit of 2 per 3,600 s holds jobs back.{NO_HELP}"),
    "rate with a little room": ({"rate": HOURLY}, 5, "a", "aaa", None),
    "shared rate": (
        {"rate": {**HOURLY, "resource": "crm"}}, 5, "aa", "a",
        f"The rate limit of 2 per 3,600 s for resource crm holds jobs back.{NO_HELP}",
    ),
    "key": (
        {**BY_TENANT, "global_limit": 2}, 2, "aa", "a",
        f"The concurrency limit of 2 for each tenant holds back “a <Ltd>”.{NO_HELP}",
    ),
    "default limit of a key": (
        {**BY_TENANT, "limit": 2}, 2, "aa", "a",
        f"The concurrency limit of 2 for each tenant holds back “a <Ltd>”.{NO_HELP}",
    ),
    "rate of a key": (
        {**BY_TENANT, "rate": {**HOURLY, "per_key": True}}, 5, "aa", "a",
        f"The rate limit of 2 per 3,600 s for each tenant holds back “a <Ltd>”.{NO_HELP}",
    ),
    "rate of an idle key": ({**BY_TENANT, "rate": {**HOURLY, "per_key": True}}, 2, "aa", "bc", SLOTS),
}  # fmt: skip


def add(tenants, kind="k"):
    new = [NewJob(kind=kind, queue="work", input={"tenant": f"{one} <Ltd>"}) for one in tenants]
    return [one.job_id for one in storage().insert_jobs(new, now=conf.clock().now() - timedelta(minutes=20))]


def serve(slots, node="host1"):
    now, facts = conf.clock().now(), {"queues": {"work": slots}}
    storage().heartbeat(
        NodeRow(incarnation=f"{node}:1", node=node, started_at=now, beat_at=now, claimed_at=now, facts=facts)
    )


def prepare(options, slots, started, waiting, kind="k"):
    """Start some jobs under the queue's limits, and return the ID of the last of those that wait."""
    limits, now = queues.put("work", **options).effective.limits, conf.clock().now()
    serve(slots)
    add(started, kind)
    round_ = ClaimRound(leased_by="host1:1:1", lease_until=now + timedelta(minutes=5))
    demand = Demand(queue="work", take=slots)
    claimed = claim_under_limits(storage(), round_, demand=demand, limits=limits, local_limit=slots, now=now)
    assert len(claimed) == len(started)
    return add(waiting, kind)[-1]


def read_pages(client, job_id):
    wait_for_index(5)
    pages = (("overview", ()), ("queue_change", ("work",)), ("job_change", (job_id,)))
    return [
        unescape(page_text(client.get(reverse(f"admin:belay_{name}", args=args)))) for name, args in pages
    ]


@pytest.mark.parametrize(
    ("options", "slots", "started", "waiting", "reason"),
    [
        pytest.param(*case, id=name, marks=() if name == "key" else pytest.mark.release)
        for name, case in CASES.items()
    ],
)
def test_every_interface_names_the_cause(admin_client, options, slots, started, waiting, reason):
    overview, queue, page = read_pages(admin_client, prepare(options, slots, started, waiting))
    if reason is None:
        reason = CASES["rate"][-1]
    elif "logs" not in reason:  # A job's page considers only that job, and not how long others have waited.
        assert reason in page
    for text in (overview, queue, command("belay_stats")):
        assert reason in text
    [problem] = find_problems()
    assert problem.key == "backlog:work"
    assert problem.text.endswith(reason.replace("“a <Ltd>”", "1 key"))


def test_held_keys_and_busy_slots_are_both_named(admin_client):
    job_id = prepare({**BY_TENANT, "global_limit": 1}, 2, "ab", "abbc")
    overview, queue, page = read_pages(admin_client, job_id)
    reason = f"The concurrency limit of 1 for each tenant holds back “b <Ltd>” and 1 more. {SLOTS}"
    assert reason in overview
    assert reason in queue
    assert SLOTS in page
    assert "holds back" not in page


def test_pause_on_every_node_of_the_queue(admin_client):
    job_id = prepare({}, 2, "", "a")
    queues.pause("work", node="host1")
    reason = "paused on every node that serves it: host1. Resume it there, or start a worker on another node."
    assert all(reason in text for text in read_pages(admin_client, job_id))
    assert [(one.key, reason in one.text) for one in find_problems()] == [("paused:work", True)]
    serve(1, "host2")
    assert not any(reason in text for text in read_pages(admin_client, job_id))


def test_keys_require_the_payload_permission():
    job_id = prepare(*CASES["key"][:-1])
    for text in read_pages(user_with("view_queue", "view_job"), job_id):
        assert "holds back 1 key." in text
        assert "Ltd" not in text


@pytest.mark.usefixtures("restore_registry")
def test_sensitive_key_is_masked(admin_client):
    job(kind="new", aliases=["old"])(sensitive_variables("tenant")(lambda tenant: None))
    overview, _, _ = read_pages(admin_client, prepare(*CASES["key"][:-1], kind="old"))
    assert "holds back “***”" in overview
