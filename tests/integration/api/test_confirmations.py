"""Whatever could pay twice needs ``confirm``: resuming an old call without an answer, and repeating final work."""

from datetime import timedelta

import pytest
from django.core.management import CommandError

from django_belay import Workflow, client, job, step
from django_belay.exceptions import InvalidInput
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.accidents import belay_jobs
from tests.integration.api.programs import do, done
from tests.integration.commands.advice_helpers import start
from tests.integration.commands.old_keys_helpers import LATE, charge, payment

clock = programs.clock


@step
def release():
    pass


@step(undo=release)
def reserve():
    pass


def fail():
    return start(lambda ctx: charge())


def freeze():
    return start(lambda ctx: [reserve(), charge()])


def fail_in_workflow():
    workflow = Workflow()
    workflow.add("pay", payment)
    handle = workflow.enqueue()
    drain()
    return handle


WAYS = {
    "handle.retry": (fail, lambda handle, **options: handle.retry(**options)),
    "client.retry": (fail, lambda handle, **options: client.retry(handle.id, **options)),
    "handle.unfreeze": (freeze, lambda handle, **options: handle.unfreeze(**options)),
    "client.unfreeze": (freeze, lambda handle, **options: client.unfreeze(handle.id, **options)),
    "workflow": (fail_in_workflow, lambda handle, **options: handle.retry_failed(**options)[0]),
}


@pytest.mark.quick
@pytest.mark.parametrize(("stop", "resume"), WAYS.values(), ids=WAYS)
def test_old_call_is_repeated_only_with_confirm(clock, stop, resume):
    handle = stop()
    clock.advance(LATE)
    done.clear()
    result = resume(handle)
    drain()
    assert (result.code, done) == ("unconfirmed", [])
    assert "('charge#" in result.reason
    assert resume(handle, confirm=True).done
    drain()
    assert done


@pytest.mark.parametrize(
    ("main", "hours"),
    [(lambda ctx: charge(), 23), (lambda ctx: [charge(True), do("ship", flaky=True)], 25)],
    ids=["recent", "answered"],
)
def test_other_calls_need_no_confirmation(clock, main, hours):
    handle = start(main)
    clock.advance(timedelta(hours=hours))
    assert handle.retry().done


def test_unfreezing_counts_the_child_job_that_it_would_retry(clock):
    handle = start(lambda ctx: [reserve(), ctx.call(payment)])
    [child] = client.list_jobs(parent_id=handle.id)
    clock.advance(LATE)
    assert f"('charge#1' in job {child.id})" in handle.unfreeze().reason
    done.clear()
    assert handle.unfreeze(confirm=True).done
    drain()
    assert done


def test_job_that_cannot_be_retried_is_not_told_to_confirm(clock):
    handle = start(lambda ctx: [reserve(), charge()], give_up_on=TimeoutError)
    clock.advance(LATE)
    assert handle.retry().code == "undone"


def pay(ctx):
    do("charge")
    ctx.on_abort(do, "refund").withdraw()


@job(kind="confirmations.child")
def child(ctx, depth: int = 0, continues: bool = False):
    if continues:
        ctx.continue_as_new()
    if depth:
        ctx.call(child, depth - 1)
    else:
        pay(ctx)


FINAL_WORK = {
    "own": pay,
    "child": lambda ctx: ctx.call(child),
    "grandchild": lambda ctx: ctx.call(child, 1),
    "continued child": lambda ctx: ctx.call(child, continues=True),
}


@pytest.mark.first_case
@pytest.mark.parametrize("work", FINAL_WORK.values(), ids=FINAL_WORK)
def test_fork_repeats_final_work_only_with_confirm(work):
    handle = start(lambda ctx: [do("quote"), work(ctx), ctx.step("ship", lambda: None)])
    with pytest.raises(InvalidInput, match=r"would repeat final work.* compensation 'do'"):
        handle.fork("do#1")
    handle.fork("ship")
    drain()
    assert done.count("charge") == 1
    client.fork(handle.id, "do#1", confirm=True)
    drain()
    assert done.count("charge") == 2


def test_fork_repeats_an_erased_childs_final_work_only_with_confirm():
    handle = start(lambda ctx: [do("quote"), ctx.call(child), ctx.wait_signal("never")])
    client.list_jobs(kind="confirmations.child")[0].erase_payload()
    handle.cancel()
    drain()
    with pytest.raises(InvalidInput, match="may repeat final work, because erasing job"):
        handle.fork("do#1")


def test_command_forks_final_work_only_with_confirm():
    handle = start(lambda ctx: [do("quote"), pay(ctx)])
    fork = ("fork", handle.id, "--from-step", "do#1")
    assert "Without --confirm, the fork is refused." in belay_jobs(*fork, "--dry-run")
    with pytest.raises(CommandError, match=r"would repeat final work.*--confirm"):
        belay_jobs(*fork)
    assert "Forked job" in belay_jobs(*fork, "--confirm")
