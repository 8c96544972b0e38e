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
    for text in (handle.job.errors[-1]["traceback"], str(fork.value)):
        assert re.search(r"(?s)'do#2'.*by its ID.*on_failure.*undo=.*plain function.*STEP_DEFAULTS", text)
        assert not re.search("undone|undid", text)
    assert [one.code for one in bulk.retry(bulk.where(states=["failed"]))] == ["undone"]


@pytest.mark.first_case
@pytest.mark.parametrize(
    "force",
    [
        lambda pk: client.retry(pk),
        lambda pk: async_to_sync(client.get(pk).aretry)(),
        lambda pk: Job(pk=pk).retry(),
        lambda pk: call_command("belay_jobs", "retry", str(pk)),
    ],
)
def test_each_interface_retries_by_id(force):
    force((handle := start(lambda: deliver())).id)
    assert (finish(handle), done) == ("succeeded", ["prepare", "error"])


@with_several_calls
def test_enqueues_follow_the_handler(fail):
    def main(ctx):
        later.enqueue("before")
        deliver(handler=lambda: [do("error"), later.enqueue("mail"), do("log")])
        later.enqueue("after")
        ctx.sleep("pause", 1)

    assert (handle := fail(main)).retry().done
    assert (finish(handle), sorted(done)) == (
        "succeeded",
        ["after", "before", "error", "log", "mail", "prepare"],
    )


@pytest.mark.parametrize("point", ["fail_once#2", "$spawn:child#1"])
def test_handler_that_started_a_child_job_offers_a_fork(point):
    child = deploy(fail_once, "child", max_attempts=1)

    def main(ctx):
        work = (lambda: ctx.call(child)) if "$" in point else step(max_attempts=1)(fail_once)
        deliver(work, lambda: ctx.call(later, "error"))

    handle = start(main)
    assert finish(handle) == "failed"
    assert f"belay_jobs fork {handle.id} --from-step {point!r}" in handle.retry().reason
    assert (finish(handle.fork(point)), done) == ("succeeded", ["prepare", "error"])


@pytest.mark.parametrize("fail", ["released"], indirect=True)
def test_recorded_failure_of_an_earlier_release_offers_a_fork(fail):
    handle = fail(lambda: deliver(step(max_attempts=1)(fail_once)))
    assert "--from-step 'fail_once#2'" in handle.retry().reason


def test_job_that_left_its_handler_does_not_repeat_its_later_calls():
    def main():
        errors = []
        try:
            deliver()
        except ConnectionError as error:
            errors.append(error)
        do("next")
        if errors:
            raise errors[0]

    (handle := start(main)).retry()
    assert (finish(handle), done) == ("succeeded", ["prepare", "error", "next"])


def test_refund_is_named_although_another_step_precedes_it():
    handle = start(lambda: deliver(handler=lambda: [do("log"), do("refund")]))
    assert "'do#2', 'do#3'" in handle.refresh().job.errors[-1]["traceback"]


def test_compensated_job_cannot_be_forced(fail):
    handle = fail(
        lambda ctx: [ctx.on_abort(do, "refund"), deliver(handler=lambda: [do("error"), ctx.fail("no")])]
    )
    assert handle.retry().reason.startswith("its work was undone")
