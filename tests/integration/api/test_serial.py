"""Serial jobs, on a simulated clock."""

import asyncio
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import transaction

from django_belay import Serial, Workflow, client, job, schedules, step
from django_belay.db import storage_for_client
from django_belay.exceptions import ConfigurationError, InvalidWorkflow, JobFailed, ResultTimeout
from django_belay.testing import Crons, assert_enqueued, drain, override_belay, run_inline, simulated_time
from tests.behaviour.operations import claim
from tests.integration.lookups import rows

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]
committed = pytest.mark.django_db(transaction=True)
seen = []


@pytest.fixture
def clock():
    seen.clear()
    with simulated_time() as clock:
        yield clock


def by_account(account, **arguments):
    return f"account-{account}"


@step
def undo(text: str) -> None:
    seen.append(f"undo {text}")


@pytest.fixture
def post():
    @job(kind="serial.report")
    def report(job_id: int):
        seen.append("report")

    @job(kind="serial.post", serial=by_account, backoff=[60], on_failure=report)
    def post(ctx, account: int, text: str = ""):
        if text == "flaky" and ctx.job.attempt == 1:
            raise OSError
        if text == "park":
            ctx.wait_signal("go")
        elif text == "fail":
            ctx.fail("no")
        elif text == "abort":
            ctx.on_abort(undo, text)
            ctx.fail("no")
        elif text == "continue":
            ctx.continue_as_new(account=account, text="continued")
        elif text == "receive":
            text = ctx.receive().payload
        elif text == "copy":
            report.using(meta=ctx.job.meta).enqueue(0)
            ctx.wait_signal("go")
        seen.append(text)

    return post


def states():
    return [row.state for row in rows()]


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("first", "expected"),
    [("flaky", ["flaky"]), ("continue", ["continued"]), ("abort", ["report", "undo abort"])],
)
def test_later_jobs_wait_for_all_the_work_of_the_first(post, first, expected):
    post.enqueue_many({"account": 1, "text": text} for text in (first, "2", "3"))
    drain(with_scheduled=True)
    assert seen == [*expected, "2", "3"]


@pytest.mark.first_case
@pytest.mark.parametrize("way", ["plain", "step", "child", "handler"])
def test_an_accident_freezes_a_job_that_holds_its_turn(way):
    broken = {0}

    def send(number: int) -> None:
        if number in broken:
            raise KeyError(number)
        seen.append(number)

    child, send_step = job(kind="serial.send", max_attempts=1)(send), step(send)

    @job(kind="serial.deliver", serial=Serial("endpoint", hold=True), max_attempts=2, freeze_on_error=False)
    def deliver(ctx, number: int):
        if number == 1:
            ctx.fail("A decision lets the line advance.")
        if way == "child":
            return ctx.call(child, number)
        try:
            return send(number) if way == "plain" else send_step(number)
        except KeyError:
            if way == "handler":
                ctx.step("log", lambda: None)
            raise

    first, _, last = map(deliver.enqueue, range(3))
    drain(with_scheduled=True)
    assert (seen, states()[:3]) == ([], ["paused", "held", "held"])
    for handle, text in (first, "keep their order"), (last, "which is frozen"):
        call_command("belay_jobs", "show", str(handle.id), stdout=(output := StringIO()))
        assert text in " ".join(output.getvalue().split())
    broken.clear()
    assert (client.retry if way == "handler" else client.unfreeze)(first.id)
    drain(with_scheduled=True)
    assert (seen, states()[:3]) == ([0, 2], ["succeeded", "failed", "succeeded"])


def test_an_expired_lease_freezes_a_job_that_holds_its_turn(post, clock):
    post.using(serial=Serial(by_account, hold=True), max_attempts=1).enqueue(1, "first")
    post.enqueue(1, "second")
    claim(storage_for_client().storage, clock)
    clock.advance(timedelta(minutes=5))
    drain(with_scheduled=True)
    assert (seen, states()) == ([], ["paused", "held"])


def test_kinds_share_a_key_and_other_keys_go_on(post):
    @job(kind="serial.close", serial=by_account)
    def close(account: int):
        seen.append(f"close {account}")

    parked = post.enqueue(1, "park")
    close.enqueue_many([{"account": 1}, {"account": 2}])
    close.using(serial=lambda account: None).enqueue(3)
    assert_enqueued(close, account=1)
    drain()
    assert sorted(seen) == ["close 2", "close 3"]
    parked.signal("go")
    drain()
    assert seen[2:] == ["park", "close 1"]


def test_default_key_is_the_kind_and_the_arguments(post):
    for arguments in [(1,), (1, ""), (2,)]:
        post.using(serial=True).enqueue(*arguments)
    assert states() == ["ready", "held", "ready"]


@pytest.mark.parametrize(
    "key", [lambda account: account, lambda **named: named.get("account"), "{account}".format]
)
def test_key_function_receives_defaults(key):
    @job(kind="serial.default", serial=key)
    def work(number: int, account: str = "main"): ...

    work.enqueue_many([{"number": 1}, {"number": 2, "account": "main"}, {"number": 3, "account": "other"}])
    assert states() == ["ready", "held", "ready"]


def test_job_cannot_continue_with_another_key():
    @job(kind="serial.move", serial=by_account)
    def move(ctx, account: int):
        ctx.continue_as_new(account=account + 1)

    handle = move.enqueue(1)
    drain(limit=2)
    with pytest.raises(JobFailed, match="another serial key"):
        handle.result(timeout=0)
    move.using(serial="chosen").enqueue(1)
    drain(limit=1)
    assert states() == ["failed", "succeeded", "ready"]


def test_renamed_kind_keeps_its_lines():
    @job(kind="serial.old", serial=True)
    def work(account: int): ...

    work.enqueue(1)

    @job(kind="serial.new", aliases=["serial.old"], serial=True)
    def work(account: int): ...

    work.enqueue_many([{"account": 1}, {"account": 2}, {"account": 2}])
    assert states() == ["ready", "held", "ready", "held"]


def test_tenants_have_their_own_lines(post):
    with override_belay(IDENTITY_META=["tenant"]):
        for tenant in "aba":
            post.using(meta={"tenant": tenant}).enqueue(1)
    assert states() == ["ready", "ready", "held"]


def test_delayed_job_keeps_its_place(post, clock):
    post.using(run_after=timedelta(hours=1)).enqueue(1, "1")
    post.enqueue(1, "2")
    assert len(drain()) == 0
    clock.advance(timedelta(hours=1))
    drain()
    assert seen == ["1", "2"]


def test_copied_meta_does_not_make_a_job_serial(post):
    post.enqueue(1, "copy")
    drain()
    assert seen == ["report"]


def test_fork_message_and_schedule_join_the_line(post, clock):
    failed = post.enqueue(1, "fail")
    drain()
    parked = post.enqueue(1, "park")
    failed.fork()
    post.using(unique="chat").send("message", input={"account": 1, "text": "receive"})
    schedules.put("post", "* * * * *", post, input={"account": 1, "text": "cron"})
    crons = Crons()
    clock.advance(timedelta(minutes=1))
    crons.fire()
    drain()
    assert states()[2:] == ["awaiting", "held", "held", "held"]
    parked.cancel()
    drain()
    assert [text for text in seen if text != "report"] == ["message", "cron"]


@committed
def test_job_gets_its_turn_when_its_transaction_commits(post):
    with transaction.atomic():
        post.enqueue(1, "discarded")
        transaction.set_rollback(True)
    with transaction.atomic():
        first, second = post.enqueue(1), post.enqueue(1)
        post.using(unique="chat").send(input={"account": 2})
        assert first.id < second.id
    assert states() == ["ready", "held", "ready"]


@committed
@pytest.mark.postgres
def test_joined_cancellation_passes_the_turn_after_the_commit(post):
    first, _ = post.enqueue(1), post.enqueue(1)
    with transaction.atomic():
        first.cancel(join=True)
        assert states() == ["cancelled", "held"]
    assert states() == ["cancelled", "ready"]


def test_run_inline_runs_a_serial_job(post):
    with run_inline():
        post.enqueue(1, "1")
        assert seen == ["1"]


def test_children_can_be_serial(post):
    @job(kind="serial.parent", serial="parent")
    def parent(ctx):
        ctx.map_children("posts", post, [{"account": 1, "text": text} for text in ("flaky", "2")])
        seen.append("parent")

    parent.enqueue()
    drain(with_scheduled=True)
    assert seen == ["flaky", "2", "parent"]


@pytest.mark.parametrize("how", ["child", "grandchild", "result"])
def test_job_cannot_wait_for_its_own_key(post, how):
    @job(kind="serial.middle")
    def middle(ctx):
        ctx.call(post, 1, "inner")

    @job(kind="serial.outer", serial="account-1", max_attempts=1)
    def outer(ctx):
        if how == "result":
            post.enqueue(1, "inner").result(timeout=30)
        else:
            ctx.call(post, 1, "inner") if how == "child" else ctx.call(middle)

    handle = outer.enqueue()
    drain(with_scheduled=True)
    with pytest.raises(JobFailed, match="serial key"):
        handle.result(timeout=0)
    assert seen == (["inner"] if how == "result" else [])


def test_concurrent_waits_for_the_own_key_are_refused_too(post):
    @job(kind="serial.gather", serial="account-1")
    async def gather(ctx):
        errors = await asyncio.gather(ctx.call(post, 1, "a"), ctx.call(post, 1, "b"), return_exceptions=True)
        return [type(error).__name__ for error in errors]

    handle = gather.enqueue()
    drain()
    assert handle.result(timeout=0) == ["JobCancelled"] * 2


def test_jobs_that_wait_for_each_others_key_do_not_hang(post):
    @job(kind="serial.transfer", serial=by_account)
    def transfer(ctx, account: int, to: int):
        ctx.call(post, to, f"to {to}")

    first, second = transfer.enqueue(1, 2), transfer.enqueue(2, 1)
    drain()
    assert (first.refresh().state, seen) == ("succeeded", ["to 2"])
    with pytest.raises(JobFailed, match=f"deadlock: job {second.id} waits for"):
        second.result(timeout=0)


def test_child_with_its_parents_key_runs_afterward_if_nothing_waits_for_it(post):
    @job(kind="serial.first", serial="account-1")
    def first(ctx):
        ctx.spawn("later", post, {"account": 1, "text": "later"})
        ctx.call(post, 2, "other")

    first.enqueue()
    drain()
    assert seen == ["other", "later"]


@pytest.mark.parametrize("waits", [True, False])
def test_descendant_is_cancelled_only_once_its_ancestor_waits(post, waits):
    @job(kind="serial.middle")
    def middle(ctx):
        ctx.call(post, 1, "inner")

    @job(kind="serial.outer", serial="account-1")
    def outer(ctx):
        ctx.spawn("middle", middle, {})
        ctx.sleep("pause", 60)
        if waits:
            ctx.wait_children()

    outer.enqueue()
    drain()
    assert states() == ["ready", "awaiting", "held"]
    drain(with_scheduled=True)
    assert states() == (["failed", "failed", "cancelled"] if waits else ["succeeded"] * 3)


def test_retry_finds_the_deadlock_again(post):
    @job(kind="serial.outer", serial="account-1")
    def outer(ctx):
        ctx.call(post, 1)

    outer.enqueue()
    drain()
    assert all(client.retry(row.id).done for row in rows())
    drain()
    assert states() == ["failed", "cancelled"]


def test_cleanup_that_waits_for_the_own_key_does_not_block_the_line(post):
    @job(kind="serial.outer", serial="account-1", max_attempts=1)
    def outer(ctx):
        try:
            ctx.wait_signal("never")
        finally:
            ctx.call(post, 1, "inner")

    handle = outer.enqueue()
    post.enqueue(1, "next")
    drain()
    handle.cancel()
    drain()
    assert seen == ["next"]


def test_child_can_wait_for_the_key_of_a_finished_parent(post):
    @job(kind="serial.child")
    def child():
        with pytest.raises(ResultTimeout):
            post.enqueue(1).result(timeout=0)

    @job(kind="serial.parent", serial="account-1")
    def parent(ctx):
        ctx.spawn("child", child, {})

    parent.enqueue()
    drain(raise_failures=True)
    assert states() == ["succeeded"] * 3


def test_failure_handler_of_a_lost_job_joins_its_tenants_line(post, clock):
    @job(kind="serial.handler", serial="account-1")
    def handler(): ...

    @job(kind="serial.lost", on_failure=handler, max_attempts=1)
    def lost(): ...

    with override_belay(IDENTITY_META=["tenant"]):
        lost.using(meta={"tenant": "a"}).enqueue()
        claim(storage_for_client().storage, clock)
        post.using(meta={"tenant": "a"}).enqueue(1, "park")
        drain()
        clock.advance(timedelta(hours=1))
        drain()
    assert states() == ["failed", "awaiting", "held"]


def test_invalid_combinations_are_refused(post):
    with pytest.raises(ConfigurationError, match="serial cannot be combined with debounce"):
        post.using(debounce=1)
    with pytest.raises(ConfigurationError, match="serial key must be a non-empty string"):
        post.using(serial=7)
    workflow = Workflow()
    workflow.add("post", post, account=1)
    with pytest.raises(InvalidWorkflow, match="cannot be serial"):
        workflow.enqueue()
    assert client.list_jobs() == []
