"""A message that its job succeeds without reading is reported, and its sender can find out."""

import pytest
from asgiref.sync import async_to_sync

from django_belay import client
from django_belay.db import storage_for_client
from django_belay.engine.options import DEFAULT_RETENTION
from django_belay.exceptions import JobFailed, NoRecipient, ResultTimeout
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, start

clock = programs.clock
pytestmark = pytest.mark.django_db(transaction=True)


def collect(ctx):
    return ctx.receive().payload


def list_unread():
    wait_for_index()
    return {problem.key: problem.text for problem in find_problems() if problem.key.startswith("unread")}


@pytest.mark.first_case
@pytest.mark.parametrize("unique", [False, "payments"])
def test_unread_message_is_reported_and_not_confirmed(clock, unique):
    handle = start(collect, unique=unique)
    first, second = handle.send("first"), client.send(unique or handle.id, "second")
    with pytest.raises(ResultTimeout, match="did not receive the message"):
        first.confirm(timeout=0)
    assert list_unread() == {}
    drain()

    first.confirm()
    with pytest.raises(NoRecipient, match="without receiving"):
        second.confirm()
    with pytest.raises(NoRecipient, match="without receiving"):
        async_to_sync(second.aconfirm)()
    assert "(1 affected)" in list_unread()[f"unread:{handle.id}"]

    assert storage_for_client().storage.prune_jobs(DEFAULT_RETENTION, now=clock.advance(2 * 86_400)) == 1
    assert list(list_unread()) == [f"unread:{handle.id}"]
    client.clear_signal("$inbox", str(handle.id))
    assert list_unread() == {}


def test_message_that_a_continuation_can_read_is_not_reported():
    def relay(ctx, is_last: bool = False):
        if not is_last:
            ctx.continue_as_new(is_last=True)
        ctx.wait_signal("go")

    handle = start(relay)
    handle.send("hello")
    assert list_unread() == {}
    programs.finish(handle)
    assert list(list_unread()) == [f"unread:{handle.id}"]


def test_message_that_a_retry_can_read_is_not_reported():
    handle = deploy(lambda ctx: ctx.fail("no")).enqueue()
    receipt = handle.send("hello")
    drain()
    with pytest.raises(JobFailed):
        receipt.confirm()
    assert list_unread() == {}


def test_message_that_the_next_job_can_read_is_not_reported():
    deploy(lambda ctx: None, unique="chat").send("hello")
    drain()
    assert list_unread() == {}
