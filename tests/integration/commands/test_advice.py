"""The first advice about a stopped job works, or says what must happen first."""

import io
import json
from contextlib import suppress
from itertools import count

import pytest
from django.core.management import CommandError, call_command

from django_belay import Budget, Cost, approvals, client, conf, step
from django_belay.contract.outcome import Failed
from django_belay.engine.processes.liveness import hash_kind
from django_belay.explanation.facts import JobFacts
from django_belay.explanation.suggestions import has_effect
from django_belay.inspection.waiting import wait_for_index
from django_belay.storage.base import NodeRow
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import cleanup_jobs, deploy, do, done, fail_once, finish, later
from tests.integration.commands.advice_helpers import (
    child,
    fail_by_mismatch,
    follow,
    give_up,
    order,
    rent,
    start,
)
from tests.integration.commands.jobs_helpers import command
from tests.integration.commands.show_helpers import list_commands, show
from tests.integration.manual_worker import ack, claim, storage

clock = programs.clock
pytestmark = pytest.mark.release


@pytest.mark.parametrize(("choice", "rest"), [(0, ["ship"]), (1, ["charge", "ship"])])
def test_both_ways_after_compensations(choice, rest):
    handle = give_up(order)
    for part in "it ran do.", "Choose one", "If do undid nothing", "If do undid earlier work", "- step do#1":
        assert part in show(handle.id)
    assert handle.retry().code == "undone"
    assert (follow(handle.id, choice), done) == ("succeeded", ["charge", "mark", *rest])


def test_compensations_apply_again():
    def main(ctx):
        order(ctx)
        do("mail", flaky=True)

    handle = give_up(main)
    for state in "failed", "succeeded":
        assert handle.retry(after_compensations=True).done
        assert finish(handle) == state
    assert done == ["charge", "mark", "ship", "mark", "mail"]


@step(backoff=[60])
def mark():
    fail_once("mark")
    done.append("mark")


def test_cleanup_must_finish_first():
    def main(ctx):
        ctx.on_abort(mark)
        do("ship", flaky=True)

    handle = give_up(main)
    [cleanup] = cleanup_jobs()
    for reason in "wait for its cleanup job", "retry its cleanup job":
        assert reason in handle.retry(after_compensations=True).reason
        assert list_commands(show(handle.id)) == [["belay_jobs", "show", str(cleanup.id)]]
        cleanup.cancel()
    assert (follow(cleanup.id), follow(handle.id), done) == ("succeeded", "succeeded", ["mark", "ship"])


@pytest.mark.parametrize("reason", ["shares compensations", "was undone", "was erased"])
def test_unsafe_continuation_is_rejected(reason):
    def main(ctx):
        do("charge")
        ctx.on_abort(do, "refund")
        try:
            ctx.wait_signal("go")
        finally:
            if reason == "was undone":
                do("release")

    handle = start(main)
    if reason == "shares compensations":
        handle.fork()
    handle.cancel()
    drain()
    if reason == "was erased":
        handle.erase_payload()
    assert reason in handle.retry(after_compensations=True).reason
    assert "belay_jobs retry" not in show(handle.id)


@pytest.mark.parametrize("is_compensated", [False, True])
@pytest.mark.parametrize("send", [fail_once, step(fail_once)], ids=["plain", "step"])
def test_handler_is_named_and_passed(send, is_compensated):
    def main(ctx):
        do("charge")
        if is_compensated:
            ctx.on_abort(do, "mark")
        try:
            send()
        except ConnectionError:
            do("alert")
            raise

    handle = give_up(main)
    assert "undid earlier work" in show(handle.id)
    assert (follow(handle.id), done.count("charge")) == ("succeeded", 1)


@pytest.mark.parametrize("is_compensated", [False, True])
@pytest.mark.parametrize("send", [fail_once, step(fail_once)], ids=["plain", "step"])
def test_page_offers_the_retries_that_are_accepted(send, is_compensated):
    def main(ctx):
        if is_compensated:
            ctx.on_abort(do, "mark")
        try:
            send()
        except ConnectionError:
            do("alert")
            raise

    handle = give_up(main)
    wait_for_index()
    facts = JobFacts.of_row(client.get(handle.id).job, with_payloads=False)
    offered = [
        has_effect(facts, "retry") or has_effect(facts, "rerun"),
        has_effect(facts, "retry_compensated"),
    ]
    accepted = [handle.retry().done, handle.retry(after_compensations=True).done]
    assert offered == accepted


@pytest.mark.parametrize("is_compensated", [False, True])
def test_parent_is_retried_with_the_descendants_that_it_needs(is_compensated):
    def main(ctx):
        if is_compensated:
            ctx.on_abort(do, "mark")
        ctx.map_children("optional", child, [{"name": "optional"}], return_exceptions=True)
        ctx.call(child, "needed", 1)

    handle = give_up(main)
    done.clear()
    preview = command("belay_jobs", "retry", handle.id, "--children", "--dry-run")
    assert preview.count("retry would be") == (0 if is_compensated else 3)
    if is_compensated:
        assert "retry done" not in command("belay_jobs", "retry", handle.id, "--children")
    assert (follow(handle.id), done) == ("succeeded", ["needed"])


def test_child_that_needs_a_decision_comes_before_its_parent():
    handle = start(lambda ctx: ctx.call(child, "undone"))
    assert "cannot be retried" in command("belay_jobs", "retry", handle.id, "--children")
    _, action, child_id = list_commands(show(handle.id))[0]
    assert (action, follow(child_id), follow(handle.id)) == ("show", "succeeded", "succeeded")
    with pytest.raises(CommandError, match="requires job IDs"):
        command("belay_jobs", "retry", "--state", "failed", "--children")


@step(undo=do)
def reserve(what): ...


def test_parent_of_an_undone_child_is_forked():
    undone = programs.deploy(
        lambda: [reserve("seat"), do("pay", flaky=True)], kind="advice.undone", give_up_on=ConnectionError
    )
    handle = start(lambda ctx: ctx.call(undone))
    assert list_commands(show(handle.id))[0][1] == "fork"
    assert follow(handle.id) == "succeeded"


def test_fork_with_a_copied_failure_starts_new_children():
    fork = start(lambda ctx: ctx.call(child, "needed")).fork()
    assert (finish(fork), follow(fork.id)) == ("failed", "succeeded")


def test_fork_of_a_descendant_gets_a_budget():
    start(lambda ctx: ctx.call(child, "undone"), budget=Budget(usd=1, include_children=True))
    [handle] = client.list_jobs(kind=child.kind)
    assert follow(handle.id, 1) == "succeeded"


def test_caught_failure_leads_to_a_fork():
    def main():
        sent = None
        with suppress(ConnectionError):
            sent = do("a", flaky=True)
        do("b")
        assert sent

    handle = start(main)
    assert "- step do#2" in show(handle.id)
    assert follow(handle.id) == "succeeded"


def test_changed_argument_leads_to_a_fork_from_its_step():
    numbers = count()

    def main(ctx):
        ctx.step("charge", done.append, "charge")
        do(next(numbers))
        fail_once()
        do("ship")

    handle = start(main, max_attempts=2)
    fail_by_mismatch(handle)
    assert (follow(handle.id), done) == ("succeeded", ["charge", 0, 2, "ship"])


@pytest.mark.parametrize(
    ("changed", "is_mismatch"),
    [
        pytest.param(lambda: step(fail_once)(), True, id="other step"),
        pytest.param(lambda required: None, True, id="invalid input"),
        pytest.param(lambda ctx: [do("a"), ctx.wait_signal("go"), object()], False, id="unstorable result"),
    ],
)
def test_code_change_comes_before_any_command(changed, is_mismatch):
    handle = start(lambda ctx: [do("a"), ctx.wait_signal("go")])
    deploy(changed)
    fail_by_mismatch(handle) if is_mismatch else finish(handle)
    assert handle.refresh().state == "failed"
    text = show(handle.id)
    assert ("must change" in text, list_commands(text)) == (True, [])
    assert f"# python manage.py belay_jobs retry {handle.id}" in text


def test_unknown_kind_needs_a_worker(clock):
    handle, now = start(lambda: fail_once()), clock.now()
    facts = {"queues": {handle.job.queue: 1}, "kinds": [hash_kind("other")]}
    storage().heartbeat(
        NodeRow(incarnation="w:1", node="w", started_at=now, beat_at=now, claimed_at=now, facts=facts)
    )
    text = show(handle.id)
    assert ("has its code" in text, list_commands(text)) == (True, [])


def test_held_key_leads_to_its_holder():
    handle = start(lambda: fail_once(), unique="key")
    holder = later.using(unique="key").enqueue("x")
    assert list_commands(show(handle.id))[0] == ["belay_jobs", "show", str(holder.id)]


def test_fork_lists_what_it_repeats():
    @step
    def outer():
        do("inner")

    def main(ctx):
        do("kept")
        outer()
        later.enqueue("mail")
        ctx.map_children("parts", later, [{"what": 1}])
        approvals.request("Ship?")
        ctx.wait_signal("go")
        ctx.sleep("nap", 1)
        for number in range(17):
            do(number)

    handle = start(main)
    approvals.approve(handle.id, by="ann")
    assert finish(handle) == "succeeded"
    words = "belay_jobs", "fork", str(handle.id), "--from-step", "outer"
    repeats = json.loads(command(*words, "--dry-run", "--format", "json"))["repeats"]
    assert repeats[:6] + repeats[20:] == [
        "step outer#2 (not undone)",
        "enqueues, signals or messages outside steps",
        "child jobs parts (including any that succeeded)",
        "approval “Ship?”",
        "wait for signal go",
        "sleep nap",
        "and 3 more",
    ]
    out, err = io.StringIO(), io.StringIO()
    call_command(*words, stdout=out, stderr=err)
    fork, _ = client.list_jobs(kind="programs.main")
    assert out.getvalue() == f"Forked job {handle.id} as job {fork.id}.\n"
    assert "; ".join(repeats) in err.getvalue()


@pytest.mark.parametrize("is_marked", [False, True])
def test_fork_starts_at_the_first_undone_step(is_marked):
    def main(ctx):
        if is_marked:
            ctx.on_abort(do, "mark")
        do("charge")
        rent("car")
        do("ship", flaky=True)

    handle = give_up(main)
    done.clear()
    assert "the undo of a step" in handle.retry(after_compensations=True).reason
    assert ("Choose one" in show(handle.id)) == is_marked
    assert (follow(handle.id), done) == ("succeeded", ["car", "ship"])


@pytest.mark.parametrize("has_undo", [False, True])
def test_exceeded_budget_is_raised_despite_compensations(has_undo):
    @step(cost=Cost(usd=2))
    def train():
        pass

    def main(ctx):
        rent("gpu") if has_undo else ctx.on_abort(do, "mark")
        train()
        do("ship")

    assert follow(start(main, budget=Budget(usd=1)).id) == "succeeded"


def test_unfinished_job_is_replaced():
    handle = start(lambda: [rent("stuck"), step(fail_once, max_attempts=1)()], max_attempts=3)
    deploy(lambda: do("new"))
    handle.reschedule(0)
    drain()
    assert f"fork {handle.id} --from-step 'rent#1' --replace" in show(handle.id)
    command("belay_jobs", "fork", handle.id, "--from-step", "rent", "--replace")
    drain()
    [fork, _], [cleanup] = client.list_jobs(kind="programs.main"), cleanup_jobs()
    assert list_commands(show(handle.id)) == [["belay_jobs", "show", str(fork.id)]]
    assert not handle.retry(after_compensations=True).done
    assert f"starts once job {cleanup.id} has stopped" in show(fork.id)

    cleanup.reschedule(0)
    [row] = claim(now=conf.clock().now())
    ack(row, Failed(error={"error": "stuck"}))
    assert f"cleanup job {cleanup.id} failed" in show(fork.id)
    assert list_commands(show(fork.id)) == [["belay_jobs", "show", str(cleanup.id)]]
    assert (follow(cleanup.id), done) == ("succeeded", ["stuck", "release stuck", "new"])
