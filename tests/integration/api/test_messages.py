"""Sending, receiving and replying to messages, and jobs that continue as new."""

import asyncio
import itertools
import logging
import threading
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from io import StringIO

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import transaction

from django_belay import Budget, Cost, Unique, Workflow, client, job, step
from django_belay._api import messages
from django_belay.db import storage_for_client
from django_belay.engine.durable.history import index as history
from django_belay.engine.durable.waits.messages import MessageWait
from django_belay.exceptions import (
    BudgetExceeded,
    Cancel,
    ConfigurationError,
    InvalidInput,
    JobCancelled,
    JobFailed,
    NoRecipient,
    PayloadTooLarge,
    ResultTimeout,
    SignalTimeout,
    Unavailable,
)
from django_belay.records.reserved import INBOX_SCOPE, RECEIPT_SCOPE
from django_belay.testing import drain, override_belay, simulated_time

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]

kinds = (f"messages.job{n}" for n in itertools.count())


@pytest.fixture
def clock():
    with simulated_time() as clock:
        yield clock


def define(function, **options):
    return job(kind=next(kinds), **{"max_attempts": 1, **options})(function)


def run():
    return drain(raise_failures=False)


def result(handle):
    run()
    return handle.result(timeout=0)


def collect(ctx, count: int, seen: tuple[int | str, ...] = (), turns: int = 99):
    """Reply to ``count`` messages and return them, continuing after every ``turns``."""
    for _ in range(turns):
        message = ctx.receive()
        seen += (message.payload,)
        ctx.reply(message, len(seen))
        if len(seen) == count:
            return seen
    return ctx.continue_as_new(count=count, seen=seen, turns=turns)


async def acollect(ctx, count: int, seen: tuple[int | str, ...] = (), turns: int = 99):
    for _ in range(turns):
        message = await ctx.receive()
        seen += (message.payload,)
        await ctx.reply(message, len(seen))
        if len(seen) == count:
            return seen
    return await ctx.continue_as_new(count=count, seen=seen, turns=turns)


@pytest.fixture(params=[collect, acollect])
def collector(request):
    return define(request.param)


@pytest.mark.first_case
def test_messages_arrive_in_order_and_get_their_replies(collector):
    handle = collector.using(unique="chat").enqueue(count=4)
    receipts = [handle.send("a"), client.send(handle.id, "b"), client.send("chat", "c")]
    with pytest.raises(ResultTimeout, match="did not reply"):
        receipts[0].reply(timeout=0)
    run()
    assert handle.refresh().state == "awaiting"
    receipts.append(async_to_sync(client.asend)("chat", "d"))
    assert result(handle) == ["a", "b", "c", "d"]
    assert [receipt.reply() for receipt in receipts] == [1, 2, 3, 4]
    assert async_to_sync(receipts[0].areply)() == 1
    assert handle.replay().agrees


@pytest.mark.postgres
def test_reading_a_stored_reply_takes_one_query(collector, django_assert_num_queries):
    receipt = collector.using(unique="chat").send("a", input={"count": 2})
    run()
    with django_assert_num_queries(1):
        assert receipt.reply() == 1


def test_reply_between_the_reads_of_a_poll_is_not_missed(collector, monkeypatch):
    receipt, find = collector.enqueue(count=1).send("a"), messages._find_recipient
    monkeypatch.setattr(messages, "_find_recipient", lambda inbox: (run(), find(inbox))[1])
    assert receipt.reply(timeout=0) == 1


def test_idempotency_key_outlasts_the_job(collector):
    def send():
        return collector.using(unique="chat").send("a", key="k", input={"count": 1})

    assert [send().duplicate, send().duplicate] == [False, True]
    assert result(client.find("chat")) == ["a"]
    assert [send().reply(), client.send("chat", "a", key="k").reply()] == [1, 1]
    assert len(run()) == 0
    with pytest.raises(NoRecipient, match="has finished"):
        client.send("chat", "b")


def test_bad_messages_are_rejected():
    collector = define(collect)
    handle = collector.enqueue(count=1)
    for address in ("unknown", handle.id + 99):
        with pytest.raises(NoRecipient, match="No job has"):
            client.send(address, 1)
    for arguments, key in (
        ((1.5, 1), None),
        (("\0", 1), None),
        ((handle.id, object()), None),
        ((handle.id,), 1),
    ):
        with pytest.raises(InvalidInput):
            client.send(*arguments, key=key)
    with pytest.raises(PayloadTooLarge):
        handle.send("x" * 2**19)
    with pytest.raises(InvalidInput, match="count"):
        collector.using(unique="chat").send(1)
    for unique in (None, Unique("chat", scope="always")):
        with pytest.raises(ConfigurationError, match="needs a unique key"):
            collector.using(unique=unique).send(1, input={"count": 1})
    with pytest.raises(InvalidInput, match="reserved"):
        client.signal(INBOX_SCOPE, "name")
    assert client.signals(INBOX_SCOPE) == []


def test_sending_follows_the_transaction():
    handle = define(collect).enqueue(count=1)
    run()
    with suppress(ZeroDivisionError), transaction.atomic():
        handle.send("rolled back", key="k")
        raise ZeroDivisionError
    with transaction.atomic():
        receipt = handle.send("committed", key="k")
        with pytest.raises(ConfigurationError, match="inside a transaction"):
            receipt.reply(timeout=1)
    assert not receipt.duplicate
    assert result(handle) == ["committed"]


def test_timeout_is_recorded_and_consumes_nothing(clock):
    def patient(ctx):
        with pytest.raises(SignalTimeout, match="a message"):
            ctx.receive(timeout=60)
        ctx.wait_signal("go")
        return ctx.receive(timeout=0).payload

    handle = define(patient).enqueue()
    run()
    clock.advance(61)
    run()
    handle.send("late")
    handle.signal("go")
    assert result(handle) == "late"


def test_message_for_a_finishing_job_starts_the_next():
    chat = define(collect, unique="chat")
    receipts = [chat.send(payload, input={"count": 1}) for payload in "abc"]
    run()
    assert [receipt.reply(timeout=0) for receipt in receipts] == [1, 1, 1]
    assert [handle.result() for handle in client.list_jobs()] == [["c"], ["b"], ["a"]]


def test_unread_message_is_not_left_to_another_job():
    collector = define(collect, unique="chat")
    handle = collector.enqueue(count=1)
    handle.send("read")
    unread = handle.send("unread")
    run()
    collector.send("new", input={"count": 1})
    with pytest.raises(NoRecipient, match="without replying"):
        unread.reply()
    assert result(client.find("chat")) == ["new"]


def test_retry_gets_the_same_and_the_unread_messages():
    def fragile(ctx):
        first = ctx.receive()
        assert ctx.attempt > 1
        ctx.reply(first, None)
        return [first.payload, ctx.receive().payload]

    handle = define(fragile).enqueue()
    receipt = handle.send(1)
    handle.send(2)
    run()
    with pytest.raises(JobFailed):
        receipt.reply()
    handle.retry()
    assert (result(handle), receipt.reply()) == ([1, 2], None)


def test_lost_response_takes_one_message(monkeypatch):
    handle = define(collect).enqueue(count=2)
    handle.send(1)
    handle.send(2)
    owner, responses = type(storage_for_client().storage), iter([False, True, True])
    owner = next(base for base in owner.__mro__ if "take_message" in vars(base))
    take = owner.take_message

    def take_and_disconnect(*args, **kwargs):
        is_taken = take(*args, **kwargs)
        if not next(responses):
            raise Unavailable("The connection was lost.")
        return is_taken

    monkeypatch.setattr(owner, "take_message", take_and_disconnect)
    assert result(handle) == [1, 2]
    assert next(responses, None) is None


def race(ctx):
    winner, _ = ctx.first(message=ctx.receive, go=lambda: ctx.wait_signal("go"))
    return [winner, ctx.receive().payload]


async def arace(ctx):
    message, go = asyncio.ensure_future(ctx.receive()), asyncio.ensure_future(ctx.wait_signal("go"))
    done, [loser] = await asyncio.wait([message, go], return_when=asyncio.FIRST_COMPLETED)
    loser.cancel()
    return ["go" if go in done else "message", (await ctx.receive()).payload]


@pytest.mark.first_case
@pytest.mark.parametrize("function", [race, arace])
@pytest.mark.parametrize(("first", "expected"), [("go", ["go", 1]), ("message", ["message", 2])])
def test_loser_of_a_race_consumes_nothing(clock, function, first, expected):
    handle = define(function).enqueue()
    run()
    events = {"go": lambda: handle.signal("go"), "message": lambda: (handle.send(1), handle.send(2))}
    events.pop(first)()
    clock.advance(1)
    events.popitem()[1]()
    assert result(handle) == expected
    assert handle.replay().agrees


@pytest.mark.first_case
@pytest.mark.parametrize("then", ["receive", "resume", "continue", "leave"])
def test_receive_that_is_cancelled_while_taking_gives_the_message_back(monkeypatch, then):
    record, hooks = MessageWait.record, []

    def record_and_interrupt(wait):
        record(wait)
        while hooks:
            hooks.pop()()

    async def impatient(ctx, is_new: bool = False):
        if not is_new:
            loop, taken, is_past = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
            task = asyncio.ensure_future(ctx.receive())
            if not runs:
                runs.append(ctx.id)
                hooks.append(lambda: (loop.call_soon_threadsafe(taken.set), is_past.wait(5)))
                await taken.wait()
            else:
                await asyncio.sleep(0.05)
            if then != "leave":
                task.cancel()
            loop.call_soon(is_past.set)
            if then == "resume":
                await ctx.wait_signal("go")
            elif then != "receive":
                await ctx.continue_as_new(is_new=True)
        return [(await ctx.receive()).payload for _ in range(2)]

    monkeypatch.setattr(MessageWait, "record", record_and_interrupt)
    handle, runs = define(impatient).enqueue(), []
    for n in range(3):
        handle.send(n)
    run()
    handle.signal("go")
    assert result(handle) == [0, 1]


@pytest.mark.parametrize("resume", [False, True])
def test_concurrent_tasks_get_different_messages(resume):
    async def three(ctx):
        received = await asyncio.gather(ctx.receive(), ctx.receive(), ctx.receive())
        return [message.payload for message in received]

    handle = define(three).enqueue()
    for n in range(3):
        handle.send(n)
        if resume:
            run()
    assert result(handle) == [0, 1, 2]


def test_job_sends_once_however_often_it_resumes(clock):
    @step
    def send_twice(to: int) -> None:
        client.send(to, "step")
        client.send(to, "step")

    def sender(ctx, to: int):
        for n in range(2):
            client.send(to, n)
            ctx.sleep("pause", timedelta(days=30))
        send_twice(to)

    receiver = define(collect).enqueue(count=5)
    handle = define(sender).enqueue(to=receiver.id)
    for _ in range(3):
        run()
        storage_for_client().storage.prune_signals(older_than=clock.advance(timedelta(days=30)))
    assert handle.replay().agrees
    receiver.send("end")
    assert result(receiver) == [0, 1, "step", "step", "end"]


def test_retry_and_concurrent_tasks_do_not_send_again(clock):
    async def sender(ctx, to: int):
        await client.asend(to, "alone")
        assert ctx.attempt > 1

        async def task(name):
            await client.asend(to, name)
            await ctx.sleep(name, timedelta(days=30))

        await asyncio.gather(task("task"), ctx.sleep("other", timedelta(days=30)))

    receiver = define(collect).enqueue(count=3)
    handle = define(sender).enqueue(to=receiver.id)
    run()
    handle.retry()
    run()
    storage_for_client().storage.prune_signals(older_than=clock.advance(timedelta(days=30)))
    assert result(handle) is None
    receiver.send("end")
    assert result(receiver) == ["alone", "task", "end"]


def test_missing_recipient_stays_missing_in_a_replay():
    def sender(ctx):
        try:
            client.send("chat", 1)
        except NoRecipient:
            return ctx.wait_signal("go")
        return "sent"

    handle = define(sender).enqueue()
    run()
    define(collect, unique="chat").enqueue(count=1)
    handle.signal("go", "not sent")
    assert result(handle) == "not sent"


def test_fork_keeps_its_history_and_has_its_own_inbox():
    original = define(collect, unique="chat").enqueue(count=3, turns=2)
    for payload in "ab":
        original.send(payload)
    run()
    fork = client.find("chat").fork()
    receipt = original.send("original")
    fork.send("fork")
    assert (result(original), result(fork), receipt.reply()) == (
        ["a", "b", "original"],
        ["a", "b", "fork"],
        3,
    )
    assert result(client.find("chat").fork()) == ["a", "b", "original"]


def test_replay_consumes_nothing():
    handle = define(collect).enqueue(count=2)
    handle.send(1)
    run()
    handle.send(2)
    assert handle.replay().ending == "blocked"
    assert result(handle) == [1, 2]


def test_erasing_removes_messages_and_replies():
    handle = define(collect).enqueue(count=1)
    handle.send("read")
    handle.send("unread")
    run()
    handle.erase_payload()
    assert [signal.payload for scope in (INBOX_SCOPE, RECEIPT_SCOPE) for signal in client.signals(scope)] == [
        {}
    ]


def test_command_sends_a_message():
    handle, out = define(collect, unique="chat").enqueue(count=1), StringIO()
    for _ in range(2):
        call_command("belay_signal", "message", "chat", '"hi"', "--key", "k", stdout=out)
    assert out.getvalue() == "Message sent.\nThe key was already used.\n"
    assert result(handle) == ["hi"]


@pytest.mark.first_case
@pytest.mark.parametrize("unique", [None, "chat"])
def test_first_handle_follows_the_continuations(collector, unique):
    first = collector.using(unique=unique, priority=3, meta={"a": 1}, max_attempts=7).enqueue(
        count=7, turns=2
    )
    receipts = [first.send(n, key=str(n)) for n in range(5)]
    run()
    latest = client.find(first.id)
    assert (latest.state, latest.job.priority, latest.job.meta["a"], latest.job.max_attempts) == (
        "awaiting",
        3,
        1,
        7,
    )
    assert len(client.list_jobs()) == 3
    assert first.send(0, key="0").duplicate
    assert first.replay().agrees
    if unique:
        assert collector.using(unique=unique).enqueue(count=1).id == first.id
    receipts += [first.send(5), latest.send(6)]
    assert result(first) == list(range(7))
    assert [receipt.reply() for receipt in receipts] == list(range(1, 8))


def test_cancel_reaches_the_continuation():
    first = define(collect).enqueue(count=9, turns=1)
    first.send(1)
    run()
    assert first.cancel().done
    with pytest.raises(JobCancelled):
        result(first)


def test_published_value_outlasts_jobs_that_publish_nothing():
    def countdown(ctx, n: int):
        if n == 2:
            ctx.publish("first")
        return ctx.continue_as_new(n=n - 1) if n else ctx.publish(ctx.receive().payload)

    first = define(countdown).enqueue(n=2)
    run()
    assert first.published() == "first"
    first.send("last")
    run()
    assert first.published() == "last"


@pytest.mark.parametrize("is_parked", [False, True])
def test_cleanup_neither_continues_nor_sends_again(is_parked):
    def session(ctx, to: int):
        message = ctx.receive()
        client.send(to, "opened")
        try:
            if is_parked:
                ctx.receive(timeout=60)
            else:
                client.cancel(handle.id)
            ctx.continue_as_new(to=to)
        except Cancel:
            ctx.step("close", lambda: ctx.reply(message, "closed"))
            client.send(to, "closed")
            raise

    receiver = define(collect).enqueue(count=3)
    handle = define(session, unique="chat").enqueue(to=receiver.id)
    receipt = handle.send()
    run()
    handle.cancel()
    run()
    receiver.send("end")
    assert result(receiver) == ["opened", "closed", "end"]
    assert (client.find("chat"), handle.refresh().state, receipt.reply()) == (handle, "cancelled", "closed")


def test_continuing_does_not_renew_the_budget():
    paid = []

    def spender(ctx):
        try:
            ctx.continue_as_new()
        finally:
            ctx.step("pay", paid.append, 1, cost=Cost(usd=1))

    with pytest.raises(BudgetExceeded):
        result(define(spender, budget=Budget(usd=Decimal("2.5"))).enqueue())
    assert len(paid) == 3


def test_continuation_is_encrypted_too():
    with override_belay(ENCRYPTION_KEYS=[bytes(32)]):
        first = define(collect).using(encrypted=True).enqueue(count=2, turns=1)
        first.send("a")
        first.send("b")
        assert result(first) == ["a", "b"]
    assert list(client.find(first.id).job.input) == ["$enc"]


def test_continuing_from_a_task_group():
    async def grouped(ctx, n: int = 0):
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.receive(timeout=None) if n < 2 else asyncio.sleep(0))
            if n < 2:
                group.create_task(ctx.continue_as_new(n=n + 1))
        return n

    assert result(define(grouped).enqueue()) == 2


def in_transaction(ctx, call_next):
    with transaction.atomic():
        return call_next(ctx)


def test_continuing_inside_the_transaction_of_a_middleware():
    with override_belay(MIDDLEWARE=[f"{__name__}.in_transaction"]):
        assert result(define(lambda ctx, n: n or ctx.continue_as_new(n=1)).enqueue(n=0)) == 1


def test_impossible_continuations_are_refused():
    def again(ctx):
        ctx.continue_as_new()

    def in_block(ctx):
        with transaction.atomic():
            ctx.continue_as_new()

    forever = define(again)
    workflow = Workflow()
    workflow.add("member", forever)
    workflow.enqueue()
    forever.using(unique=Unique("once", scope="always")).enqueue()
    define(in_block).enqueue()
    define(lambda ctx: ctx.continue_as_new(unknown=1)).enqueue()
    run()
    errors = " ".join(handle.job.errors[-1]["error"] for handle in client.list_jobs(states=["failed"]))
    for reason, count in {
        "its workflow": 1,
        "keeps its": 1,
        "atomic()": 1,
        "unknown": 1,
    }.items():
        assert errors.count(reason) == count, errors


def test_long_history_is_reported_once(monkeypatch, caplog):
    monkeypatch.setattr(history, "LONG_HISTORY", 4)
    handle = define(collect).enqueue(count=5)
    with caplog.at_level(logging.WARNING, "django_belay.worker"):
        for n in range(5):
            handle.send(n)
            run()
    assert caplog.text.count("ctx.continue_as_new()") == 1
