"""A budget covers a job's descendants, and stops neither a free undo, a continuation nor a fork."""

from io import StringIO

import pytest
from django.core.management import call_command

from django_belay import Budget, Cost, client, conf, current_context, job, step
from django_belay.contract.job import NewJob
from django_belay.db import storage_for_client
from django_belay.exceptions import Cancel
from django_belay.storage.base import NewStep
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, done, last_error, start

clock = programs.clock
pytestmark = pytest.mark.filterwarnings("ignore:Job .* needs attention")


@step(cost=Cost(usd=1))
def ask():
    done.append("$1")


@job(kind="scope.research", max_attempts=1)
def research(ctx, waits=False):
    if waits:
        ctx.sleep("think", 10)
    ask()


@job(kind="scope.bank")
def bank():
    do("refund")


@step
def refund():
    done.append("refund")


@step
def refund_in_a_job():
    current_context().call(bank)


@step(cost=Cost(usd=1))
def paid_refund():
    done.append("paid refund")


def report(ctx):
    for _ in range(8):
        ctx.call(research)


@pytest.mark.first_case
@pytest.mark.parametrize(("include_children", "spent"), [(None, 3), (True, 3), (False, 8)])
def test_what_a_budget_covers(include_children, spent):
    start(report, budget=Budget(usd=2, include_children=include_children))
    assert len(done) == spent


@pytest.mark.release
def test_stored_budget_keeps_its_scope_through_a_retry_and_a_fork():
    deploy(lambda ctx: [ask(), report(ctx)])
    row = NewJob(kind="programs.main", budget_usd_micros=0)
    [inserted] = storage_for_client().storage.insert_jobs([row], now=conf.clock().now())
    drain()
    client.retry(inserted.job_id, budget=Budget(usd=1))
    drain()
    client.fork(inserted.job_id, "ask", budget=Budget(usd=1))
    drain()
    assert len(done) == 18


@pytest.mark.release
def test_first_budget_of_a_fork_covers_its_children():
    handle = start(lambda ctx: [do("begin"), report(ctx)])
    done.clear()
    handle.fork("do", budget=Budget(usd=2))
    drain()
    assert done.count("$1") == 3


@pytest.mark.parametrize("undo", [refund, refund_in_a_job])
@pytest.mark.parametrize("is_child", [False, True])
def test_exceeded_budget_does_not_block_a_free_undo(undo, is_child):
    def order(ctx):
        ctx.on_abort(undo)
        ask()
        ask()

    inner = deploy(order, "scope.order")
    start((lambda ctx: ctx.call(inner)) if is_child else order, budget=Budget(usd=1))
    assert done == ["$1", "$1", "refund"]


@pytest.mark.release
@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("spawns", [False, True])
def test_exceeded_budget_does_not_block_a_free_handler(is_running, spawns):
    def spend(ctx):
        client.cancel(ctx.id)
        return "cancelled"

    def order(ctx):
        try:
            if is_running:
                ctx.step("spend", lambda: spend(ctx), cost=Cost(usd=5))
            ctx.spawn_many("all", research, [{}] * 2)
            ctx.wait_signal("over")
        except Cancel:
            ctx.call(bank) if spawns else refund()
            raise

    handle = start(order, budget=Budget(usd=1))
    handle.cancel()
    drain()
    assert (handle.refresh().state, done.count("refund")) == ("cancelled", 1)


@pytest.mark.release
def test_paid_undo_of_a_child_runs_once_it_has_a_budget_of_its_own(clock):
    inner = deploy(lambda ctx: [ctx.on_abort(paid_refund), ask(), ask()], "scope.order")
    start(lambda ctx: [ctx.on_abort(refund), ctx.call(inner)], budget=Budget(usd=1))
    [cleanup] = client.list_jobs(kind="$cleanup:scope.order")
    assert (last_error(cleanup), done) == ("budget_exceeded", ["$1", "$1"])
    shown = StringIO()
    call_command("belay_jobs", "show", str(cleanup.id), stdout=shown)
    assert f"retry {cleanup.id} --budget-usd" in shown.getvalue()
    cleanup.retry(budget=Budget(usd=1))
    drain()
    assert done[2:] == ["paid refund", "refund"]


@pytest.mark.release
def test_blocked_undo_keeps_its_place_before_the_older_ones(clock):
    undos = refund, paid_refund, refund
    start(lambda ctx: [*map(ctx.on_abort, undos), ask(), ask()], budget=Budget(usd=1))
    [cleanup] = client.list_jobs(kind="$cleanup:programs.main")
    assert (last_error(cleanup), done[2:]) == ("budget_exceeded", ["refund"])
    cleanup.retry(budget=Budget(usd=2))
    drain()
    assert done[2:] == ["refund", "paid refund", "refund"]


def agent(ctx, turns=6):
    ctx.spawn("question", research, {"waits": True})
    if turns > 1:
        ctx.continue_as_new(turns=turns - 1)
    ctx.wait_signal("over")


@pytest.mark.release
@pytest.mark.parametrize(("usd", "spent"), [(50, 6), (2, 3)])
def test_children_of_earlier_links_spend_the_same_budget(usd, spent):
    handle = start(agent, budget=Budget(usd=usd))
    drain(with_scheduled=True)
    assert (handle.refresh().state, len(done)) == ("awaiting", spent)
    assert handle.job.spent_usd_micros == spent * 1_000_000
    handle.retry(budget=Budget(usd=50))
    drain(with_scheduled=True)
    assert len(done) == 6


@pytest.mark.release
def test_continuing_does_not_forgive_what_children_have_overspent():
    def main(ctx, is_first=True):
        if is_first:
            child_id = ctx.spawn("child", bank)
            paid = NewStep(name="paid", value=b"null", usd_micros=2_000_000)
            storage_for_client().storage.put_step(
                child_id, paid, ancestor_ids=[ctx.id], now=conf.clock().now()
            )
            ctx.continue_as_new(is_first=False)
        ask()

    handle = start(main, budget=Budget(usd=1))
    assert (last_error(handle), done.count("$1")) == ("budget_exceeded", 0)


@pytest.mark.release
@pytest.mark.parametrize(("include_children", "spent"), [(None, 3), (True, 3), (False, 8)])
def test_first_budget_of_a_retry_covers_later_children(include_children, spent):
    handle = start(lambda ctx: [programs.fail_once(), report(ctx)], max_attempts=1)
    assert handle.retry(budget=Budget(usd=2, include_children=include_children)).done
    drain()
    assert len(done) == spent


@pytest.mark.release
def test_first_budget_cannot_be_asked_to_cover_earlier_children():
    handle = start(lambda ctx: [report(ctx), programs.fail_once()], max_attempts=1)
    result = handle.retry(budget=Budget(usd=2, include_children=True))
    assert result.reason == "enqueued without include_children"
