"""Following the first advice about each of several related jobs does their work once."""

import json
from datetime import timedelta

import pytest

from django_belay import Workflow, client, conf, job
from django_belay.contract.outcome import Succeeded
from django_belay.exceptions import StepMismatch
from django_belay.records.retention import RetentionPolicy
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import deploy, do, done, finish, later
from tests.integration.commands.advice_helpers import child, follow, rent, start
from tests.integration.commands.jobs_helpers import command
from tests.integration.commands.show_helpers import list_commands, show
from tests.integration.manual_worker import ack, claim, storage

pytestmark = pytest.mark.release

clock = programs.clock


@job(kind="relatives.order", give_up_on=ConnectionError)
def order():
    do("check")
    rent("car")
    do("ship", flaky=True)


def waiting(ctx):
    rent("car")
    ctx.wait_signal("go")
    do("ship")


def list_actions(handle):
    return [(words[1], int(words[2])) for words in list_commands(show(handle.id))]


def preview(handle, *flags):
    return command("belay_jobs", "fork", handle.id, "--dry-run", *flags)


def prune_succeeded():
    storage().prune_jobs(
        RetentionPolicy({"succeeded": timedelta(0)}), now=conf.clock().now() + timedelta(days=1)
    )


def test_forked_job_leads_to_its_latest_fork():
    handle = order.enqueue()
    drain()
    assert "do#1 (not undone); step rent#2 (already undone)" in preview(handle, "--from-step", "do#1")
    handle.fork().cancel()
    fork = handle.fork()
    assert finish(fork) == "succeeded"
    assert list_actions(handle) == [("show", fork.id), ("dismiss", handle.id)]
    prune_succeeded()
    assert list_actions(handle) == [("dismiss", handle.id)]
    assert f"forked as job {fork.id}" in json.loads(preview(handle, "--format", "json"))["warnings"][0]


def test_work_that_another_job_holds_is_not_called_undone():
    handle = start(waiting)
    fork = handle.fork()
    fork.cancel()
    assert (finish(handle), done) == ("succeeded", ["car", "ship"])
    text = show(fork.id)
    assert (f"shares with job {handle.id} have not run" in text, "was undone" in text) == (True, False)
    assert list_actions(fork)[0] == ("show", handle.id)
    assert "rent#1 (not undone)" in preview(fork)


def test_pending_compensations_are_announced():
    handle = start(waiting)
    assert "only if you replace" in preview(handle, "--from-step", "rent")
    handle.cancel()
    assert "compensations are about to start" in show(handle.id)
    assert "rent#1 (will be undone first)" in preview(handle, "--from-step", "rent")


def test_running_job_that_succeeds_before_it_is_replaced():
    handle = start(waiting)
    handle.signal("go")
    [row] = claim(now=conf.clock().now())
    assert "any step that is running" in preview(handle, "--replace")
    fork = handle.fork(replace=True)
    assert list_actions(handle) == [("show", fork.id)]
    ack(row, Succeeded(result=b"null"))
    assert (finish(fork), list_actions(fork)) == ("cancelled", [("show", handle.id)])
    prune_succeeded()
    assert (f"because job {handle.id} succeeded" in show(fork.id), list_actions(fork)) == (True, [])


def test_children_lead_to_the_parent_that_must_be_forked_and_then_to_its_fork():
    def main(ctx):
        ctx.spawn("order", order, {})
        ctx.spawn("mail", child, {"name": "mail"})
        ctx.wait_children()

    handle = start(main)
    children = [*client.list_jobs(kind=order.kind), *client.list_jobs(kind=child.kind)]
    assert [list_actions(one) for one in children] == [[("show", handle.id)]] * 2
    assert "Finish them first" not in show(handle.id)
    assert (follow(handle.id), done.count("ship"), done.count("mail")) == ("succeeded", 1, 1)
    fork, _ = client.list_jobs(kind="programs.main")
    assert [list_actions(one)[0] for one in children] == [("show", fork.id)] * 2


def test_child_of_an_undone_parent_is_not_retried():
    handle = start(lambda ctx: [rent("car"), ctx.call(child, "ship")])
    assert list_actions(*client.list_jobs(kind=child.kind)) == [("show", handle.id)]


def test_undone_child_leads_to_its_unfinished_parent():
    handle = start(lambda ctx: [ctx.spawn("order", order, {}), ctx.wait_signal("go")])
    [failed] = client.list_jobs(kind=order.kind)
    assert list_actions(failed) == [("show", handle.id), ("fork", failed.id)]
    assert f"# Its parent, job {handle.id}, won’t see its fork." in show(failed.id)


def test_parent_leads_to_the_fork_of_its_child():
    handle = start(lambda ctx: ctx.call(child, "ship"))
    fork = client.list_jobs(kind=child.kind)[0].fork()
    assert list_actions(handle) == [("show", fork.id), ("dismiss", handle.id)]
    assert f"forked as job {fork.id}" in preview(handle)


@pytest.mark.parametrize("is_left_behind", [False, True])
def test_workflow_member_is_retried_with_its_dependents(is_left_behind):
    workflow = Workflow("relatives")
    workflow.add("a", deploy(lambda: do("a", flaky=True), max_attempts=1))
    workflow.add("c", later, deps=["b"], what="c")
    workflow.add("b", later, deps=["a"], what="b")
    handle = workflow.enqueue()
    assert "Replacing it cancels" in preview(handle.job("a"), "--replace")
    drain()
    assert "Its dependency a did not succeed." in show(handle.job("b").id)
    if is_left_behind:
        handle.job("a").retry()
    follow(handle.job("b" if is_left_behind else "a").id)
    assert done == ["a", "b", "c"]


def test_undone_job_is_forked_after_the_deployment_that_broke_it():
    handle = start(waiting)
    deploy(lambda: [do("check"), rent("car")])
    with pytest.raises(StepMismatch):
        finish(handle)
    handle.cancel()
    drain()
    assert "was undone from rent#1 on" in show(handle.id)
    assert (follow(handle.id), done) == ("succeeded", ["car", "release car", "check", "car"])
