"""No advice leads to a fork that repeats a call whose undo was withdrawn."""

from contextlib import suppress

import pytest

from django_belay import client, job, step
from django_belay.exceptions import InvalidInput
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import deploy, do, done
from tests.integration.commands.advice_helpers import fail_by_mismatch, follow, give_up, rent, start
from tests.integration.commands.final_work_helpers import after_handler, after_on_abort, pay, stay
from tests.integration.commands.jobs_helpers import as_json
from tests.integration.commands.show_helpers import list_commands, show

pytestmark = pytest.mark.release

clock = programs.clock
REPEATED = "would repeat work whose undo was withdrawn: step rent#"


def list_actions(handle):
    """Return the words of the suggested commands, without the program and the job."""
    return [[words[1], *words[3:]] for words in list_commands(show(handle.id))]


def test_fork_keeps_the_final_call():
    handle = give_up(stay)
    assert list_actions(handle) == [["fork", "--from-step", "do#4", "--force"], ["dismiss"]]
    for part in f"A fork from rent#1 {REPEATED}2.", "it ran release. Continue it", "Choose one":
        assert part in show(handle.id)
    assert (follow(handle.id), done) == ("succeeded", ["hold", "charge", "receipt", "release hold", "payout"])


def test_fork_repeats_the_undone_work_after_the_final_call():
    handle = give_up(lambda ctx: [rent("hold"), pay(ctx), rent("car"), do("payout", flaky=True)])
    assert follow(handle.id) == "succeeded"
    assert done == ["hold", "charge", "car", "release car", "release hold", "car", "payout"]


def test_fork_that_starts_after_the_final_call_is_suggested_as_usual():
    handle = give_up(lambda ctx: [pay(ctx), rent("car"), do("payout", flaky=True)])
    assert list_actions(handle) == [["fork", "--from-step", "rent#2"], ["dismiss"]]
    assert "withdrawn:" not in show(handle.id).partition("Details:")[0]


def test_cancelled_job_continues_where_it_stopped():
    handle = start(lambda ctx: [rent("hold"), pay(ctx), ctx.sleep("stay", 60), do("payout")])
    handle.cancel()
    drain()
    assert (follow(handle.id), done) == ("succeeded", ["hold", "charge", "release hold", "payout"])


def with_withdrawn_on_abort(ctx):
    rent("hold")
    do("charge")
    ctx.on_abort(do, "refund").withdraw()
    do("payout", flaky=True)


@job(kind="final.payment", max_attempts=1)
def payment(ctx, flaky: bool = False):
    pay(ctx)
    do("capture", flaky=flaky)


@job(kind="final.checkout", max_attempts=1)
def checkout(ctx):
    ctx.call(payment)


@pytest.mark.parametrize(
    "main",
    [
        after_on_abort,
        after_handler,
        with_withdrawn_on_abort,
        lambda ctx: step(name="outer")(lambda: stay(ctx))(),
        lambda ctx: [rent("hold"), ctx.call(payment), do("payout", flaky=True)],
        lambda ctx: [rent("hold"), ctx.call(checkout), do("payout", flaky=True)],
    ],
    ids=["on_abort", "handler", "withdrawn on_abort", "nested", "child", "grandchild"],
)
def test_only_the_way_onward_is_offered(main):
    handle = give_up(main)
    assert list_actions(handle)[1:] == [["dismiss"]]
    assert "whose undo was withdrawn" in show(handle.id)
    assert (follow(handle.id), done.count("charge"), done.count("payout")) == ("succeeded", 1, 1)


def test_caught_failure_before_the_final_call():
    def main(ctx):
        with suppress(ConnectionError):
            do("quote", flaky=True)
        pay(ctx)
        raise LookupError

    handle = start(main)
    assert list_actions(handle) == [["retry"], ["dismiss"]]
    assert f"A fork from do#1 {REPEATED}2. " in show(handle.id).replace("\n", " ")


def test_job_that_ran_its_finally_block_is_finished_by_hand():
    def main(ctx):
        pay(ctx)
        try:
            ctx.wait_signal("go")
        finally:
            do("unlock")

    handle = start(main)
    handle.cancel()
    drain()
    assert list_actions(handle) == []
    assert "do its remaining work yourself" in show(handle.id)
    with pytest.raises(InvalidInput, match="could repeat step 'rent#1'"):
        handle.fork()


@job(kind="final.stay", give_up_on=ConnectionError)
def child_stay(ctx):
    stay(ctx)


def test_parent_does_not_start_a_new_child():
    handle = start(lambda ctx: ctx.call(child_stay))
    [child] = client.list_jobs(parent_id=handle.id)
    assert list_commands(show(handle.id)) == [
        ["belay_jobs", "show", str(child.id)],
        ["belay_jobs", "dismiss", str(handle.id)],
    ]
    assert f"step rent#2 in job {child.id}" in show(handle.id)
    assert list_actions(child)[0] == ["fork", "--from-step", "do#4", "--force"]


def test_child_does_not_advise_forking_its_waiting_parent():
    handle = start(lambda ctx: [ctx.spawn("stay", child_stay), ctx.wait_signal("go")])
    [child] = client.list_jobs(parent_id=handle.id)
    assert "fork that instead" not in show(child.id)


@pytest.mark.parametrize("has_undo", [False, True])
def test_mismatch_before_the_final_call(has_undo):
    first = rent if has_undo else do
    handle = start(lambda ctx: [first("a"), pay(ctx), ctx.wait_signal("go")])
    deploy(lambda ctx: first("b"), max_attempts=1)
    fail_by_mismatch(handle)
    text = show(handle.id).partition("Details:")[0]
    assert (REPEATED in text, "revert the change." in text, "--from-step" in text) == (True, True, False)
    assert "could repeat step 'rent#2'" in handle.job.errors[-1]["error"]


def test_errors_do_not_advise_an_earlier_fork():
    handle = give_up(stay)
    with pytest.raises(InvalidInput, match=r"could repeat step 'rent#2'.*pass force=True") as raised:
        handle.fork("do#4")
    assert "Fork from" not in str(raised.value)
    assert handle.retry(after_compensations=True).reason.endswith(f'see "belay_jobs show {handle.id}"')
    programs.failures.clear()
    handle = give_up(after_handler)
    with pytest.raises(InvalidInput, match="could repeat step 'rent#1'"):
        handle.fork()


def test_fork_that_repeats_final_work_is_reported():
    handle = give_up(stay)
    for point, count in ((), 1), (("--from-step", "rent#2"), 1), (("--from-step", "do#4"), 0):
        force = ("--force",) if point else ()
        warnings = as_json("belay_jobs", "fork", handle.id, "--dry-run", *point, *force)["warnings"]
        assert sum(REPEATED in text for text in warnings) == count
