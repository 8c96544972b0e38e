"""A step in an exception handler stops the retries, and a person can still finish the job."""

import re

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command

from django_belay import bulk, client, step
from django_belay.exceptions import InvalidInput
from django_belay.models import Job
from tests.integration.api import forced_retry_helpers, programs
from tests.integration.api.forced_retry_helpers import deliver, with_several_calls
from tests.integration.api.programs import deploy, do, done, fail_once, finish, later, start

fail = forced_retry_helpers.fail

clock = programs.clock


def test_messages_name_the_step_and_the_cures(fail):
    handle = fail(lambda: deliver())
    with pytest.raises(InvalidInput) as fork:
        handle.fork()
    for text in (handle.job.errors[-1]["traceback"], handle.retry().reason, str(fork.value)):
        assert re.search(r"(?s)'do#2'.*force=True.*on_failure.*undo=.*plain function.*STEP_DEFAULTS", text)
        assert not re.search("undone|undid", text)
    assert handle.retry().code == "undone"


@pytest.mark.parametrize(
    "force",
    [
        lambda pk: client.retry(pk, force=True),
        lambda pk: async_to_sync(client.get(pk).aretry)(force=True),
        lambda pk: list(bulk.retry(bulk.where(states=["failed"]), force=True)),
        lambda pk: Job(pk=pk).retry(force=True),
        lambda pk: call_command("belay_jobs", "retry", str(pk), "--force"),
    ],
)
def test_each_interface_can_force_a_retry(force):
    force((handle := start(lambda: deliver())).id)
    assert (finish(handle), done) == ("succeeded", ["prepare", "error"])


@with_several_calls
def test_child_jobs_and_enqueues_follow_the_handler(fail):
    def main(ctx):
        later.enqueue("before")
        deliver(
            handler=lambda: [
                ctx.spawn("alert", later, {"what": "alert"}),
                do("error"),
                later.enqueue("mail"),
                do("log"),
            ]
        )
        later.enqueue("after")
        ctx.sleep("pause", 1)

    assert (handle := fail(main)).retry(force=True).done
    assert (finish(handle), sorted(done)) == (
        "succeeded",
        ["after", "alert", "before", "error", "log", "mail", "prepare"],
    )


@with_several_calls
def test_call_does_not_get_the_result_of_the_handlers_child(fail):
    outage = [0]

    def main(ctx):
        deliver(lambda: 1 / outage[0], lambda: [ctx.call(later, "error"), ctx.call(later, "log")])
        ctx.call(later, "done")

    handle, outage[0] = fail(main), 1
    handle.retry(force=True)
    assert (finish(handle), done) == ("succeeded", ["prepare", "error", "log", "done"])


@pytest.mark.parametrize("point", ["fail_once#2", "$spawn:child#1"])
def test_recorded_failure_offers_the_fork_that_runs_it_again(fail, point):
    child = deploy(fail_once, "child", max_attempts=1)
    handle = fail(
        lambda ctx: deliver((lambda: ctx.call(child)) if "$" in point else step(max_attempts=1)(fail_once))
    )
    for force in (False, True):
        assert f"belay_jobs fork {handle.id} --from-step {point!r}" in handle.retry(force=force).reason
    assert (finish(handle.fork(point)), done) == ("succeeded", ["prepare", "error"])


def test_job_that_left_its_handler_must_be_forked():
    def main():
        errors = []
        try:
            deliver()
        except ConnectionError as error:
            errors.append(error)
        do("next")
        raise errors[0]

    assert "fork('do#2')" in start(main).retry(force=True).reason


def test_refund_is_named_although_another_step_precedes_it():
    assert (
        "'do#2', 'do#3'" in start(lambda: deliver(handler=lambda: [do("log"), do("refund")])).retry().reason
    )


def test_compensated_job_cannot_be_forced(fail):
    handle = fail(
        lambda ctx: [ctx.on_abort(do, "refund"), deliver(handler=lambda: [do("error"), ctx.fail("no")])]
    )
    assert handle.retry(force=True).reason.startswith("its work was undone")
