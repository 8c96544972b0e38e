"""A retry or an unfreeze of a group skips the jobs whose order may have been undone. IDs still resume them."""

import html
import io
import json
from collections import Counter
from itertools import islice

import pytest
from asgiref.sync import async_to_sync
from django.urls import reverse

from django_belay import Budget, Workflow, bulk, client, conf
from django_belay._actions.undone_work import find_undone_work
from django_belay._api import control
from django_belay.admin.actions import progress
from django_belay.contract.actions import Cancel
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import ACCIDENT, DIFFERENCE, HANDLER_STEP, Failed, Frozen, Retried
from django_belay.db import storage_for_client
from django_belay.inspection.waiting import wait_for_index
from django_belay.management.mcp_server import Tools
from django_belay.records.cleanup import COMPENSATING
from django_belay.storage.base import NewStep
from django_belay.testing import drain
from tests.admin.helpers import act, confirm, page_text
from tests.behaviour.operations import ack_job, add_running, claim
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import belay_jobs, charge, down, ship
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import deploy, do, done

pytestmark = pytest.mark.release

clock, outage = programs.clock, accidents.outage

KIND = "programs.child"


def store():
    return storage_for_client().storage


def describe(results):
    return " ".join(f"{one.job_id}: {one.reason}" for one in results)


async def collect(results):
    return await results


def from_list(browser, action, **data):
    page = browser.post(reverse("admin:belay_job_changelist") + f"?kind={KIND}", {"action": action, **data})
    return " ".join(confirm(browser, action, page))


def through_mcp(ids, **options):
    return Tools("admin").retry_jobs(list(ids), **options)


#: Each takes the admin's client, the action and the IDs of the group, and returns what it reports.
GROUPS = {
    "bulk": lambda _, action, ids: describe(getattr(bulk, action)(bulk.where(kind=KIND))),
    "async bulk": lambda _, action, ids: describe(
        async_to_sync(collect)(getattr(bulk, f"a{action}")(bulk.where(kind=KIND), limit=10))
    ),
    "command": lambda _, action, ids: belay_jobs(action, "--kind", KIND),
    "command with several filters": lambda _, action, ids: belay_jobs(
        action, "--kind", f"{KIND},programs.later"
    ),
    "command with a search": lambda _, action, ids: belay_jobs(action, "--search", KIND),
    "ticked rows": lambda browser, action, ids: from_list(browser, action, _selected_action=ids),
    "every page": lambda browser, action, ids: from_list(
        browser, action, _selected_action=ids[:1], select_across=1
    ),
}
ONLY = {
    "retry": {
        "failures page": lambda browser, action, ids: " ".join(
            confirm(browser, action, act(browser, action, group=f"kind={KIND}", **{"from": "failures"}))
        ),
        "command with retrying jobs": lambda _, action, ids: belay_jobs(
            action, "--kind", KIND, "--state", "failed,retrying"
        ),
        "mcp": lambda _, action, ids: through_mcp(ids),
        "mcp with children": lambda _, action, ids: through_mcp(ids, children=True),
    },
    "unfreeze": {
        "auto-frozen": lambda _, action, ids: belay_jobs(action, "--auto-frozen", "--kind", KIND),
    },
}
WAYS = [
    pytest.param(action, way, id=f"{action}-{name}")
    for action, others in ONLY.items()
    for name, way in {**GROUPS, **others}.items()
]
STOPPED = {"retry": "failed", "unfreeze": "paused"}


def stop(action, *, parent_id=None, **error):
    """Add a job that the action applies to."""
    [job] = add_running(store(), conf.clock(), kind=KIND, queue="stopped", parent_id=parent_id)
    entry = {"type": "OSError", "error": "down", **error}
    outcome = (
        Failed(error=entry) if action == "retry" else Frozen(error={**entry, ACCIDENT: True, DIFFERENCE: "."})
    )
    ack_job(store(), conf.clock(), job, outcome)
    wait_for_index()
    return job.id


def order(ctx, is_paid=True, continues=False, steps=0):
    if continues:
        ctx.continue_as_new()
    for number in range(steps):
        do(number)
    if is_paid:
        charge()
    ctx.wait_signal("go")


def start_order(*, is_cancelled=False, is_undone=False, **arguments):
    handle = deploy(order).enqueue(**arguments)
    drain()
    if is_cancelled or is_undone:
        handle.cancel()
    if is_undone:
        drain()
    return handle.id


def states(*ids):
    return [store().get_job(pk).state for pk in ids]


@pytest.mark.parametrize(("action", "way"), WAYS)
def test_group_skips_and_reports_the_jobs_that_may_have_been_undone(admin_client, action, way):
    live, refunded = start_order(), start_order(is_undone=True)
    plain, wanted, orphan = stop(action), stop(action, parent_id=live), stop(action, parent_id=refunded)
    handled = stop(action, **{HANDLER_STEP: "give_back"})
    report = way(admin_client, action, [plain, wanted, orphan, handled])
    assert states(plain, wanted, orphan, handled) == ["ready", "ready", STOPPED[action], STOPPED[action]]
    for part in (str(orphan), "are due or have started", str(handled), "give_back"):
        assert part in report


@pytest.mark.parametrize("action", STOPPED)
@pytest.mark.parametrize("way", ["handle", "command", "own page"])
def test_ids_and_the_own_page_resume_such_jobs(admin_client, action, way):
    refunded = start_order(is_undone=True)
    warnings = {
        stop(action, parent_id=refunded): f"It belongs to job {refunded}",
        stop(action, **{HANDLER_STEP: "give_back"}): "called step give_back",
    }
    for pk, warning in warnings.items():
        if way == "handle":
            getattr(client.get(pk), action)()
        elif way == "command":
            assert warning in belay_jobs("show", pk)
            assert "--auto-frozen" not in belay_jobs("show", pk)
            assert warning in belay_jobs(action, pk)
        else:
            assert warning in page_text(admin_client.get(reverse("admin:belay_job_change", args=[pk])))
            page = act(admin_client, action, ids=pk)
            assert warning in page_text(page)
            confirm(admin_client, action, page)
    assert states(*warnings) == ["ready", "ready"]


def test_one_ticked_row_is_a_selection_and_one_job_through_mcp_is_not(admin_client):
    orphan = stop("retry", parent_id=start_order(is_undone=True))
    menu = {"action": "retry", "_selected_action": [orphan]}
    assert "1 job will be skipped" in page_text(
        admin_client.post(reverse("admin:belay_job_changelist"), menu)
    )
    assert not json.loads(through_mcp([orphan]))["jobs"][0]["done"]
    assert json.loads(through_mcp([orphan], confirm=True))["jobs"][0]["done"]


def test_admin_names_the_handler_steps_that_it_skips(admin_client):
    refunded = start_order(is_undone=True)
    ids = [stop("unfreeze", **{HANDLER_STEP: name}) for name in ("set <status>", "set <status>", "give_back")]
    orphan = stop("unfreeze", parent_id=refunded, **{HANDLER_STEP: "set <status>"})
    page = act(admin_client, "unfreeze", query="state=mismatched")
    assert "<status>" not in page.content.decode()
    text = " ".join(html.unescape(page_text(page)).split())
    assert (
        f"2 jobs will be skipped: {ids[0]}, {ids[1]}. An exception handler called step “set <status>”" in text
    )
    assert f"skipped: {orphan}. An ancestor’s compensations are due" in text
    assert not page.context["can_start"]


def test_command_previews_the_skips_and_gives_the_ids_for_each_step():
    first, second = (stop("unfreeze", **{HANDLER_STEP: "set_status"}) for _ in range(2))
    stop("unfreeze")
    output = belay_jobs("unfreeze", "--auto-frozen", "--dry-run")
    assert "1 would be done, 2 skipped" in output
    assert f"use belay_jobs retry ID for each of: {second} {first}\n" in output


@pytest.mark.parametrize("way", ["bulk", "command", "standard input"])
def test_only_one_id_retries_a_job_that_a_handler_has_stopped(way, monkeypatch):
    ids = [stop("retry", **{HANDLER_STEP: "give_back"}), stop("retry")]
    if way == "bulk":
        bulk.retry(bulk.where(ids=ids))
    elif way == "command":
        belay_jobs("retry", *ids)
    else:
        for pk in ids:
            monkeypatch.setattr("sys.stdin", io.StringIO(f"{pk}\n"))
            belay_jobs("retry", "-")
    assert states(*ids) == ["failed", "ready"]
    assert not bulk.retry(bulk.where(ids=ids[:1]))[0].done
    assert "retry done" in belay_jobs("retry", ids[0])


def test_handler_step_does_not_count_once_the_job_has_been_resumed():
    pk = stop("unfreeze", **{HANDLER_STEP: "set_status"})
    client.unfreeze(pk)
    client.freeze(pk)
    assert [result.done for result in bulk.unfreeze(bulk.where(kind=KIND))] == [True]


def below(parent_id):
    """Add a job that has nothing to undo."""
    [inserted] = store().insert_jobs(
        [NewJob(kind="x", queue="x", parent_id=parent_id)], now=conf.clock().now()
    )
    return inserted.job_id


def flagged():
    pk = start_order()
    client.move(pk, queue="running")
    client.signal(pk, "go")
    claim(store(), conf.clock(), queue="running")
    assert store().control(Cancel(), [pk], now=conf.clock().now())[0].requested
    return pk


def retried_by_another_sdk():
    [job] = add_running(store(), conf.clock(), queue="other")
    ack_job(store(), conf.clock(), job, Retried(ready_at=conf.clock().now(), error={"error": "x"}))
    store().put_step(job.id, NewStep(name=COMPENSATING, value=b"1"), now=conf.clock().now())
    return job.id


@pytest.mark.parametrize(
    ("add_parent", "is_skipped"),
    [
        pytest.param(lambda: start_order(is_cancelled=True), True, id="due"),
        pytest.param(lambda: start_order(is_cancelled=True, steps=20), True, id="long history"),
        pytest.param(lambda: start_order(is_undone=True, continues=True), True, id="continued"),
        pytest.param(lambda: below(below(start_order(is_undone=True))), True, id="great-grandparent"),
        pytest.param(flagged, True, id="cancellation requested"),
        pytest.param(retried_by_another_sdk, True, id="retried by another SDK"),
        pytest.param(lambda: start_order(is_undone=True, is_paid=False), False, id="nothing to undo"),
        pytest.param(lambda: start_order(continues=True), False, id="continued and alive"),
        pytest.param(lambda: 2**40, False, id="pruned"),
    ],
)
def test_which_ancestors_count(add_parent, is_skipped):
    stop("retry", parent_id=add_parent())
    assert [not result.done for result in bulk.retry(bulk.where(kind=KIND))] == [is_skipped]


@pytest.mark.parametrize("is_undone", [False, True], ids=["due", "started"])
@pytest.mark.parametrize("way", ["bulk", "command", "several filters", "admin", "mcp", "with children"])
@pytest.mark.release
def test_ancestor_that_the_same_retry_resumes_does_not_count(admin_client, way, is_undone):
    def middle(ctx):
        charge()
        return ctx.call(leaf)

    leaf = deploy(lambda ctx: ctx.wait_signal("go"), "programs.leaf")
    child = deploy(middle, "programs.middle")
    root = deploy(lambda ctx: [charge(), ctx.call(child)], "programs.root").enqueue()
    drain()
    root.cancel(tree=True)
    if is_undone:
        drain()
    wait_for_index()
    ids = [one.id for one in client.list_jobs(states=["cancelled"])]
    assert len(ids) == 3
    preview = belay_jobs("retry", "--state", "cancelled", "--dry-run")
    page = page_text(act(admin_client, "retry", query="state=cancelled"))
    assert ("0 would be done, 3 skipped" in preview, "2 jobs will be skipped" in page) == (
        is_undone,
        is_undone,
    )
    report = retry_cancelled(admin_client, way, ids)
    assert ("are due or have started" in report) is (is_undone and way != "with children")
    drain(with_scheduled=True)
    assert (states(*ids), "refund" in done) == (["cancelled" if is_undone else "awaiting"] * 3, is_undone)


def retry_cancelled(browser, way, ids):
    kinds = "programs.root,programs.middle,programs.leaf"
    if way == "mcp":
        return through_mcp(ids)
    if way == "with children":
        return belay_jobs("retry", min(ids), "--children")
    if way == "bulk":
        return describe(bulk.retry(bulk.where(states=["cancelled"])))
    if way == "admin":
        page = act(browser, "retry", query="state=cancelled")
        return " ".join(confirm(browser, "retry", page)) if page.context["can_start"] else page_text(page)
    return belay_jobs(
        "retry", "--state", "cancelled", *(["--kind", kinds] if way == "several filters" else [])
    )


def test_child_stays_skipped_if_the_retry_of_its_ancestor_is_refused():
    root = deploy(order, unique="order").enqueue()
    drain()
    root.cancel()
    child = stop("retry", parent_id=root.id)
    assert deploy(order, unique="order").enqueue().id != root.id
    assert [one.done for one in bulk.retry(bulk.where(states=["failed", "cancelled"]))] == [False, False]
    assert states(root.id, child) == ["cancelled", "failed"]


def test_retry_with_children_changes_nothing_below_a_child_that_was_undone():
    root = stop("retry")

    def child(ctx):
        charge()
        ctx.fail("No.")

    deploy(child, "programs.middle")
    row = NewJob(kind="programs.middle", queue="default", parent_id=root)
    [middle] = store().insert_jobs([row], now=conf.clock().now())
    drain()
    grandchild = stop("retry", parent_id=middle.job_id)
    store().put_step(middle.job_id, NewStep("$spawn:one", f"[{grandchild}]".encode()), now=conf.clock().now())
    assert "are due or have started" in belay_jobs("retry", root, "--children")
    assert states(root, middle.job_id, grandchild) == ["failed"] * 3


def test_retry_with_children_ignores_the_compensations_that_it_prevents():
    root = start_order(is_cancelled=True)
    child = stop("retry", parent_id=root)
    belay_jobs("retry", root, "--children")
    assert states(root, child) == ["ready", "ready"]


@pytest.mark.parametrize("is_retried", [False, True])
def test_unfrozen_parent_retries_a_child_with_a_handler_step_only_if_it_is_retried_by_its_id(is_retried):
    def run_as_worker(pk, outcome):
        client.move(pk, queue="by hand")
        [job] = claim(store(), conf.clock(), queue="by hand")
        ack_job(store(), conf.clock(), job, outcome)

    child = deploy(lambda: ship(), KIND, queue="unserved")
    parent = deploy(lambda ctx: [charge(), ctx.call(child)]).enqueue()
    drain("default")
    [spawned] = client.list_jobs(kind=KIND)
    run_as_worker(spawned.id, Failed(error={"error": "down", HANDLER_STEP: "give_back"}))
    entry = {"error": "down", ACCIDENT: True, DIFFERENCE: "."}
    run_as_worker(parent.id, Frozen(error={**entry, HANDLER_STEP: "give_back"}))
    down.clear()
    parent.retry() if is_retried else parent.unfreeze()
    drain(with_scheduled=True)
    assert (parent.refresh().state, "ship" in done) == (
        ("succeeded", True) if is_retried else ("paused", False)
    )


def handles_outage():
    try:
        ship()
    except ConnectionError:
        do("delayed")
        raise


@pytest.mark.parametrize("where", ["job", "child", "child with a frozen sibling"])
def test_job_that_a_handler_froze_ships_only_once_a_person_has_chosen_it(where):
    child = deploy(handles_outage, KIND)
    sibling = deploy(lambda: [charge(), ship("other")][1], "programs.sibling")

    def main(ctx):
        charge()
        if where == "job":
            return handles_outage()
        ctx.spawn("child", child)
        if where != "child":
            ctx.spawn("sibling", sibling)
        return ctx.wait_children()

    down.add("other")
    handle = deploy(main).enqueue()
    drain(with_scheduled=True)
    down.clear()
    for _repeat in range(2):
        output = belay_jobs("unfreeze", "--auto-frozen")
        drain(with_scheduled=True)
    assert (handle.refresh().state, "ship" in done) == ("paused", False)
    assert "called step 'do'" in output
    belay_jobs("retry", handle.id)
    drain(with_scheduled=True)
    assert (handle.refresh().state, done.count("ship"), "refund" in done) == ("succeeded", 1, False)


class Counting:
    def __init__(self):
        self.calls = Counter()

    def __getattr__(self, name):
        self.calls[name] += 1
        return getattr(store(), name)


def test_queries_do_not_grow_with_the_group():
    plain = [store().get_job(stop("retry")) for _ in range(5)]
    children = [store().get_job(stop("retry", parent_id=job.id)) for job in plain]
    storage = Counting()
    assert (find_undone_work(storage, plain), storage.calls) == ({}, {})
    assert (find_undone_work(storage, children), storage.calls) == (
        {},
        {"list_jobs": 1, "get_short_histories": 1},
    )


@pytest.mark.parametrize("is_paid", [False, True], ids=["nothing to undo", "undone"])
def test_long_history_of_a_parent_is_not_read_for_each_batch(is_paid):
    child = store().get_job(stop("retry", parent_id=start_order(is_undone=True, is_paid=is_paid, steps=20)))
    storage = Counting()
    assert (child.id in find_undone_work(storage, [child])) is is_paid
    assert "get_steps" not in storage.calls


def cancel_tree(enqueue=lambda root: root.enqueue()):
    """Return the IDs of a cancelled order whose compensations are due, and of its child."""
    child = deploy(lambda ctx: ctx.wait_signal("go"), "programs.leaf")
    enqueue(deploy(lambda ctx: [charge(), ctx.call(child)], "programs.root"))
    drain()
    [root] = client.list_jobs(kind="programs.root")
    root.cancel(tree=True)
    wait_for_index()
    return root.id, client.list_jobs(kind="programs.leaf")[0].id


def test_worker_cannot_run_the_parent_before_its_child_is_retried(monkeypatch):
    def run_and_work(*args):
        results = run(*args)
        drain()
        return results

    ids, run = cancel_tree(), control.run
    monkeypatch.setattr(control, "run", run_and_work)
    list(bulk.retry(bulk.where(states=["cancelled"])))
    assert (states(*ids), "refund" in done) == (["awaiting"] * 2, False)


def test_child_is_retried_in_an_earlier_batch_than_its_parent_in_a_workflow(admin_client, monkeypatch, clock):
    def enqueue(root):
        workflow = Workflow()
        workflow.add("order", root)
        workflow.enqueue()

    ids = cancel_tree(enqueue)
    # Each batch has one job, and its own time.
    monkeypatch.setattr(progress, "islice", lambda jobs, size: [clock.advance(1), islice(jobs, 1)][1])
    confirm(admin_client, "retry", act(admin_client, "retry", query="state=cancelled"))
    assert states(*ids) == ["ready", "ready"]
    parent, child = map(store().get_job, ids)
    assert child.ready_at < parent.ready_at


@pytest.mark.parametrize("budget", [None, Budget(usd="9")], ids=["same budget", "higher budget"])
def test_ancestor_counts_if_it_would_exceed_its_budget_again(budget):
    root = deploy(order, budget=Budget(usd="1")).enqueue()
    drain()
    store().put_step(root.id, NewStep(name="buy", value=b"1", usd_micros=2_000_000), now=conf.clock().now())
    root.cancel()
    child = stop("retry", parent_id=root.id)
    list(bulk.retry(bulk.where(states=["failed", "cancelled"]), budget=budget))
    assert states(child) == ["ready" if budget else "failed"]


def test_dry_run_includes_the_child_of_a_job_that_continues_after_its_compensations():
    root = deploy(
        lambda ctx: [ctx.on_abort(ship, "notice"), ctx.wait_signal("go")], "programs.root"
    ).enqueue()
    drain()
    root.cancel()
    drain()
    stop("retry", parent_id=root.id)
    command = ("retry", "--state", "failed,cancelled", "--after-compensations")
    assert "2 would be done, 0 skipped" in belay_jobs(*command, "--dry-run")
    assert "2 done, 0 skipped" in belay_jobs(*command)
