"""A resumed job does not repeat its enqueues, and never skips one that it means to make."""

import asyncio
import dataclasses
import itertools
from contextlib import nullcontext, suppress
from datetime import timedelta

import pytest
from django.db import transaction

from django_belay import client, current_context, job, step
from django_belay.batches import Batch
from django_belay.db import storage_for_client
from django_belay.engine.durable.calls import side_effects
from django_belay.exceptions import LeaseLost, ReplayDiverged, Snooze
from django_belay.signals import job_enqueued
from django_belay.storage.base import JobFilter
from django_belay.testing import drain, override_belay, simulated_time
from django_belay.workflows import Workflow

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]

kinds = (f"enqueues.job{n}" for n in itertools.count())


@pytest.fixture
def clock():
    with simulated_time() as clock:
        yield clock


@job(kind="enqueues.send", queue="sent")
def send(value=None, batch_id=None):
    pass


@step
def pay() -> None:
    pass


def start(function, **options):
    return job(kind=next(kinds), backoff=[1], **options)(function).enqueue()


def finish(function, **options):
    handle = start(function, **options)
    report = drain("default", with_scheduled=True)
    assert handle.refresh().state == "succeeded", report
    return handle


def freeze(function):
    """Run a job that makes other enqueues when it resumes."""
    handle = start(function, max_attempts=1)
    with pytest.raises(ReplayDiverged, match="where an earlier run made a different call"):
        drain("default", with_scheduled=True)
    assert handle.refresh().state == "paused"


def sent_jobs():
    return storage_for_client().storage.list_jobs(JobFilter(queue="sent"), limit=1000)[::-1]


def sent():
    return [row.input.get("value") for row in sent_jobs()]


def workflow(**options):
    flow = Workflow("flow", **options)
    flow.add("second", send, 2, deps=flow.add("first", send, 1))
    return flow


def batch():
    jobs = Batch(send)
    jobs.add(send, 1)
    return jobs


def in_transaction():
    with transaction.atomic():
        return send.enqueue(1).id


WAYS = {
    "enqueue": (lambda: send.enqueue(1).id, 1),
    "delayed": (lambda: send.using(run_after=timedelta(days=9)).enqueue(1).id, 1),
    "unique": (lambda: [repr(send.using(unique=True).enqueue(1)) for _ in "ab"], 1),
    "equal calls": (lambda: [send.enqueue(1).id for _ in "abc"], 3),
    "many": (lambda: send.enqueue_many([{"value": 1}, {"value": 1}]).ids, 2),
    "by kind": (lambda: client.enqueue_job("Elixir.Mailer", {"to": 1}, queue="sent").id, 1),
    "encrypted": (lambda: send.using(encrypted=True).enqueue(1).id, 1),
    "transaction": (in_transaction, 1),
    "workflow": (lambda: workflow().enqueue().id, 2),
    "named workflow": (lambda: workflow(id="fixed").enqueue().id, 2),
    "batch": (lambda: batch().enqueue().id, 2),
}


@pytest.mark.first_case
@pytest.mark.parametrize("place", ["first", "after a step", "in a step"])
@pytest.mark.parametrize("way", WAYS)
def test_resumed_job_gets_the_same_handles(way, place):
    enqueue, count = WAYS[way]
    seen = []

    def body():
        seen.append(enqueue())
        current_context().sleep("a", 5)
        current_context().sleep("b", 5)

    def main():
        if place == "after a step":
            pay()
        (step(name="body")(body) if place == "in a step" else body)()

    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        handle = finish(main)
        assert seen == [seen[0]] * 3
        assert len(sent()) == count
        assert handle.replay().agrees
    assert not [record for record in handle.steps() if "effects" in record.name]


def test_django_task_is_enqueued_once():
    noop, seen = pytest.importorskip("tests.app.tasks").noop, []
    finish(lambda ctx: [seen.append(noop.enqueue(1).id), ctx.sleep("nap", 5)])
    assert seen == [seen[0]] * 2


def test_concurrent_tasks_enqueue_once():
    async def task(ctx, value):
        await send.aenqueue(value)
        await ctx.sleep(f"nap{value}", value)
        await send.aenqueue(value)

    async def main(ctx):
        await asyncio.gather(task(ctx, 1), task(ctx, 2), task(ctx, 3))
        await ctx.sleep("end", 5)

    finish(main)
    assert sorted(sent()) == [1, 1, 2, 2, 3, 3]


def test_branch_of_a_race_enqueues_once():
    def branch():
        send.enqueue(1)
        current_context().sleep("short", 5)
        send.enqueue(2)

    def main(ctx):
        ctx.first(short=branch, long=lambda: ctx.sleep("long", 50))
        ctx.sleep("end", 5)

    finish(main)
    assert sent() == [1, 2]


def test_finally_block_does_not_enqueue_when_the_job_parks():
    def main(ctx):
        try:
            ctx.sleep("nap", 5)
            send.enqueue(1)
        finally:
            send.enqueue(2)

    finish(main)
    assert sent() == [1, 2]


@pytest.mark.first_case
@pytest.mark.parametrize("option", ["meta", "unique", "partition_key"])
def test_calls_that_differ_only_in_an_option_are_told_apart(option):
    tenants = iter(["ab", "bc"])

    def main(ctx):
        for tenant in next(tenants):
            send.using(**{option: {"tenant": tenant} if option == "meta" else tenant}).enqueue(1)
        ctx.sleep("nap", 5)

    freeze(main)
    assert sent() == [1, 1, 1]


def trace_context():
    return {"traceparent": next(kinds)}


trace_context.around_insert = nullcontext


def test_trace_context_is_not_compared():
    with override_belay(META=[f"{__name__}.trace_context"]):
        finish(lambda ctx: [send.enqueue(1).id, ctx.sleep("nap", 5)])
    assert sent() == [1]


def test_row_with_a_nested_input_can_be_converted_to_a_dictionary(monkeypatch):
    def around_insert(pending):
        inputs.extend(dataclasses.asdict(row)["input"] for row in pending.jobs)
        return nullcontext()

    inputs = []
    monkeypatch.setattr(trace_context, "around_insert", around_insert)
    with override_belay(META=[f"{__name__}.trace_context"]):
        finish(lambda ctx: send.enqueue([1]).id)
    assert inputs[-1] == {"value": [1]}


def test_enqueues_beyond_the_memory_limit_are_repeated_instead_of_lost(monkeypatch):
    monkeypatch.setattr(side_effects, "MAX_UNRECORDED", 2)
    finish(lambda ctx: [[send.enqueue(value).id for value in (1, 2, 3)], ctx.sleep("nap", 5)])
    assert sent() == [1, 2, 3, 3]


def test_each_iteration_of_a_loop_enqueues():
    def main(ctx):
        for _ in range(4):
            send.enqueue(1)
            ctx.sleep("tick", 5)

    finish(main)
    assert sent() == [1] * 4


def test_equal_call_at_a_later_point_is_not_taken_for_a_skipped_one():
    is_first = iter([True, False])

    def main(ctx):
        if next(is_first):
            send.enqueue(1)
        ctx.sleep("nap", 5)
        send.enqueue(1)

    finish(main)
    assert sent() == [1, 1]


def test_changed_arguments_freeze_the_job():
    pending = iter([[1, 2], [2, 3]])

    def main(ctx):
        for value in next(pending):
            send.enqueue(value)
        ctx.sleep("a", 5)

    freeze(main)
    assert sent() == [1, 2, 3]


@pytest.mark.parametrize("is_nested", [False, True])
def test_rolled_back_enqueue_is_made_by_a_later_run(is_nested):
    fails = iter([True, False, False])

    def attempt():
        with suppress(ValueError), transaction.atomic():
            send.enqueue(1)
            if next(fails):
                raise ValueError

    def main(ctx):
        pay()
        (transaction.atomic(attempt) if is_nested else attempt)()
        ctx.sleep("a", 5)
        ctx.sleep("b", 5)

    finish(main)
    assert sent() == [1]


def test_retry_of_a_plain_job_enqueues_again_and_records_nothing():
    def main(ctx):
        send.enqueue(1)
        if ctx.attempt == 1:
            raise ValueError

    handle = finish(main)
    assert [(row.input, row.unique_key) for row in sent_jobs()] == [({"value": 1}, None)] * 2
    assert storage_for_client().storage.get_steps(handle.id) == []


def test_retry_repeats_only_the_enqueues_after_the_last_durable_call():
    def main(ctx):
        send.enqueue(1)
        pay()
        send.enqueue(2)
        if ctx.attempt == 1:
            raise ValueError

    finish(main)
    assert sent() == [1, 2, 2]


def test_retry_of_a_step_enqueues_again():
    errors = [ValueError()]

    @step(name="flaky", max_attempts=2, backoff=[1])
    def flaky() -> None:
        send.enqueue(1)
        if errors:
            raise errors.pop()

    finish(lambda: flaky())
    assert sent() == [1, 1]


@pytest.mark.first_case
@pytest.mark.parametrize("code", ["enqueue", "pay enqueue", "enqueue pay", "pay enqueue raise"])
def test_polling_job_enqueues_in_every_run(code, clock):
    polls = iter([True, True, False])

    def main(ctx):
        for word in code.split():
            {"enqueue": lambda: send.enqueue(1), "pay": pay, "raise": list}[word]()
        if next(polls):
            if "raise" in code:
                raise Snooze(clock.now() + timedelta(seconds=5))
            ctx.snooze(5)

    finish(main)
    assert sent() == [1, 1, 1]


def test_async_polling_job_enqueues_in_every_run():
    polls = iter([True, True, False])

    async def main(ctx):
        await ctx.step("submit", list)
        await send.aenqueue(1)
        if next(polls):
            await ctx.snooze(5)

    finish(main)
    assert sent() == [1, 1, 1]


def test_worker_lost_before_the_record_does_not_repeat_the_enqueue(clock):
    seen, announced = [], []

    def main(ctx):
        pay()
        seen.append(repr(send.enqueue(1)))
        if ctx.attempt < 3:
            raise LeaseLost  # The attempt ends without an ack.

    def receiver(sender, job_ids, **_):
        announced.extend(job_ids)

    job_enqueued.connect(receiver)
    handle = start(main)
    for _ in range(5):
        drain("default", with_scheduled=True)
        clock.advance(3600)
    job_enqueued.disconnect(receiver)
    assert handle.refresh().state == "succeeded"
    assert seen == [seen[0]] * 3
    assert announced == [handle.id, *(row.id for row in sent_jobs())]
    assert sent() == [1]


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("point", "expected"), [("$sleep:a", [1, 2, 2]), ("pay#1", [1, 2, 2]), (None, [1, 2])]
)
def test_fork_repeats_only_the_enqueues_after_its_starting_point(point, expected):
    def main(ctx):
        send.enqueue(1)
        pay()
        ctx.sleep("a", 5)
        send.enqueue(2)
        ctx.sleep("b", 5)

    fork = finish(main).fork(point)
    drain("default", with_scheduled=True)
    assert fork.refresh().state == "succeeded"
    assert sent() == expected


def test_job_that_was_enqueued_after_a_step_can_continue_and_receive():
    @job(kind=next(kinds))
    def counter(ctx, total: int = 0):
        if (amount := ctx.receive().payload) is None:
            return total
        ctx.publish(total + amount)
        return ctx.continue_as_new(total=total + amount)

    handle = client.get(finish(lambda: pay() or counter.enqueue().id).result())
    for amount in (1, 2, None):
        handle.send(amount)
    drain()
    assert (handle.result(timeout=0), handle.published()) == (3, 3)


def test_generated_id_that_the_job_has_read_is_never_replaced():
    ids = []

    def main(ctx):
        flow = workflow()
        ids.append(flow.id)
        flow.enqueue()
        ctx.sleep("a", 5)

    freeze(main)
    assert {row.workflow_id for row in sent_jobs()} == set(ids)


def test_many_enqueues_share_their_records(monkeypatch):
    monkeypatch.setattr(side_effects, "RESULTS_PER_RECORD", 4)

    def main(ctx):
        send.enqueue_many([{"value": n} for n in range(5)])
        for value in range(5, 10):
            send.enqueue(value)
        ctx.sleep("a", 5)

    handle = finish(main)
    assert sent() == list(range(10))
    steps = storage_for_client().storage.get_steps(handle.id)
    assert len([record for record in steps if record.name.startswith("$effects:")]) == 3
