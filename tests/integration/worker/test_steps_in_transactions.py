"""Steps inside a job's ``atomic()`` block, with a worker's storage and with ``drain()``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest
from django.contrib.auth.models import Group
from django.db import IntegrityError, connection, transaction

from django_belay import Budget, Cost, db, job, step
from django_belay._api.run_signals import project_hooks
from django_belay.contract.actions import Cancel, Retry
from django_belay.contract.job import Lease
from django_belay.storage.base import JobFilter, NewStep
from django_belay.testing import drain
from django_belay.testing.clock import SimClock
from tests.behaviour.workbench import Workbench

pytestmark = pytest.mark.merge

committed = pytest.mark.django_db(transaction=True)
calls: list[str] = []


@pytest.fixture(autouse=True)
def clear_calls() -> None:
    calls.clear()


@pytest.fixture
def bench(transactional_db) -> Iterator[Workbench]:
    storage = db.storage_for_worker(pool_size=3)
    bench = Workbench(storage, SimClock(), backoff=[0])
    bench.hook(watch_transactions=project_hooks().watch_transactions)
    yield bench
    storage.close()


def groups() -> list[str]:
    return sorted(Group.objects.values_list("name", flat=True))


@step(cost=Cost(tokens=1))
def create(name: str) -> str:
    calls.append(name)
    return Group.objects.create(name=name).name


@step(cost=Cost(tokens=10))
def call_api() -> int:
    calls.append("api")
    return Group.objects.count()


@contextmanager
def rolled_back() -> Iterator[None]:
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


def checkout(ctx) -> None:
    with transaction.atomic():
        create("order")
        call_api()
        1 / (ctx.attempt - 1)
    1 / (ctx.attempt - 2)


checkout_job = job(kind="transactions.checkout", backoff=[0])(checkout)


def test_rollback_repeats_only_the_step_that_wrote_and_keeps_its_cost(bench: Workbench) -> None:
    assert (bench.run_once(checkout).spent_tokens, groups()) == (11, [])
    assert (bench.run().spent_tokens, groups()) == (12, ["order"])
    row = bench.run()
    assert (row.state, row.spent_tokens, calls) == ("succeeded", 12, ["order", "api", "order"])


@pytest.mark.parametrize(
    "_", [pytest.param(0, marks=pytest.mark.django_db), pytest.param(1, marks=committed)]
)
def test_drain_behaves_like_a_worker(_: int, caplog: pytest.LogCaptureFixture) -> None:
    handle = checkout_job.enqueue()
    assert drain().counts == {"retry": 2, "succeeded": 1}
    assert (handle.refresh().job.spent_tokens, calls, groups()) == (12, ["order", "api", "order"], ["order"])
    assert "inside a transaction" not in caplog.text


@pytest.mark.parametrize(
    ("repeated", "state"), [(None, "succeeded"), ("kept", "paused"), ("undone", "paused")]
)
def test_only_a_rollback_to_a_savepoint_frees_the_name_of_a_step(bench: Workbench, repeated, state) -> None:
    def run(ctx) -> None:
        with transaction.atomic():
            ctx.step("kept", create.__wrapped__, "kept")
            with rolled_back():
                ctx.step("undone", create.__wrapped__, "undone")
            ctx.step("undone", create.__wrapped__, "undone")
        if repeated:
            ctx.step(repeated, create.__wrapped__, repeated)

    assert bench.run_once(run).state == state
    assert (calls, groups()) == (["kept", "undone", "undone"], ["kept", "undone"])


def test_transaction_that_the_job_retried_is_not_repeated_by_a_resume(bench: Workbench) -> None:
    conflicts = [IntegrityError, IntegrityError]

    def run(ctx) -> None:
        while True:
            with suppress(IntegrityError), transaction.atomic():
                create("order")
                if conflicts:
                    raise conflicts.pop()
                break
        ctx.sleep("pause", 1)

    bench.run_once(run)
    bench.clock.advance(2)
    assert (bench.run().state, calls, groups()) == ("succeeded", ["order"] * 3, ["order"])


def test_job_that_waits_inside_the_block_is_frozen_and_rolled_back(bench: Workbench) -> None:
    def run(ctx) -> None:
        with transaction.atomic():
            create("order")
            ctx.sleep("pause", 1)

    row = bench.run_once(run)
    assert (row.state, calls, groups()) == ("paused", ["order"], [])
    assert "waited inside atomic()" in row.errors[-1]["error"]


def test_commit_callback_of_a_step_is_not_lost(bench: Workbench) -> None:
    def run(ctx) -> None:
        with transaction.atomic():
            ctx.step("send", transaction.on_commit, lambda: calls.append("sent"))
            1 / (ctx.attempt - 1)

    bench.run_once(run)
    assert (bench.run().state, calls) == ("succeeded", ["sent"])


def test_failing_commit_callback_does_not_count_as_a_rollback(bench: Workbench) -> None:
    def run(ctx) -> None:
        for _ in range(2):
            with suppress(ZeroDivisionError), transaction.atomic():
                transaction.on_commit(lambda: 1 / 0)
                ctx.step("order", create.__wrapped__, "order")

    # After a rollback, the second call would run the step again instead of repeating its name.
    assert (bench.run_once(run).state, calls) == ("paused", ["order"])


def test_step_that_breaks_the_transaction_is_not_recorded(bench: Workbench) -> None:
    def break_block() -> None:
        Group.objects.create(name="twice")
        with suppress(IntegrityError):
            Group.objects.create(name="twice")

    def run(ctx) -> None:
        with transaction.atomic():
            ctx.step("write", break_block)
            ctx.step("report", int)

    row = bench.run_once(run)
    names = {record.name for record in bench.storage.get_steps(row.id)}
    assert (row.state, names & {"write", "report"}) == ("succeeded", {"report"})


@pytest.mark.parametrize("is_async", [False, True])
def test_middleware_transaction(bench: Workbench, is_async: bool) -> None:
    @step
    async def acreate() -> None:
        await Group.objects.acreate(name="a")

    async def asynchronous(ctx) -> None:
        await acreate()
        await ctx.step("b", create.__wrapped__, "b")
        1 / (ctx.attempt - 1)

    def sync(ctx) -> None:
        create("a")
        ctx.step("b", create.__wrapped__, "b")
        1 / (ctx.attempt - 1)

    def middleware(context, call_next):
        with transaction.atomic():
            return call_next(context)

    bench = Workbench(bench.storage, bench.clock, backoff=[0], middleware=(middleware,))
    bench.hook(watch_transactions=project_hooks().watch_transactions)
    bench.run_once(asynchronous if is_async else sync)
    assert (bench.run().state, groups()) == ("succeeded", ["a", "b"])


@pytest.mark.postgres
def test_step_inside_an_atomic_step(bench: Workbench) -> None:
    def run(ctx) -> None:
        ctx.step("outer", lambda: [create("order"), call_api(), 1 / (ctx.attempt - 1)], atomic=True)

    bench.run_once(run)
    assert (bench.run().spent_tokens, calls, groups()) == (12, ["order", "api", "order"], ["order"])


@pytest.mark.postgres
def test_copy_counts_as_a_write(bench: Workbench) -> None:
    def load() -> None:
        with connection.cursor() as cursor, cursor.copy("COPY auth_group (name) FROM STDIN") as copy:
            copy.write_row(["copied"])

    def run(ctx) -> None:
        with transaction.atomic():
            Group.objects.create(name="before")
            ctx.step("load", load)
            1 / (ctx.attempt - 1)

    bench.run_once(run)
    assert (bench.run().state, groups()) == ("succeeded", ["before", "copied"])


@pytest.mark.postgres
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_open_block_delays_neither_renewal_nor_cancellation(bench: Workbench, level: str) -> None:
    def run(ctx) -> None:
        with transaction.atomic():
            connection.cursor().execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
            create("a")
            lease = Lease.from_job(ctx.job)
            until = bench.clock.now() + bench.services.options.lease_ttl
            assert lease.key in bench.storage.renew_leases([lease], until=until).renewed
            create("b")
            bench.storage.control(Cancel(reason="operator"), [ctx.id], now=bench.clock.now())
            create("c")

    row = bench.run_once(run)
    assert (row.state, row.spent_tokens, calls, groups()) == ("cancelled", 2, ["a", "b"], [])


@pytest.mark.postgres
def test_block_rolls_back_if_another_attempt_recorded_the_step(bench: Workbench) -> None:
    def body(ctx) -> str:
        bench.storage.put_step(ctx.id, NewStep(name="a", value=b'"theirs"'), now=bench.clock.now())
        return Group.objects.create(name="ours").name

    def run(ctx) -> str:
        with transaction.atomic():
            return ctx.step("a", body, ctx)

    assert bench.run_once(run).state == "ready"
    assert (bench.run().result, groups()) == (b'"theirs"', [])


@pytest.mark.postgres
def test_history_keeps_the_order_of_the_calls(bench: Workbench) -> None:
    def run(ctx) -> None:
        with transaction.atomic():
            for name in "abc":
                ctx.step(name, create.__wrapped__, name)
            bench.clock.advance(1)
            ctx.step("d", int)

    names = [record.name for record in bench.storage.get_steps(bench.run_once(run).id)]
    assert [name for name in names if len(name) == 1] == list("abcd")


@pytest.mark.postgres
def test_cost_error_keeps_the_writes_and_value_of_an_atomic_step(bench: Workbench) -> None:
    prices = {}
    bench.run_once(lambda ctx: ctx.step("a", create.__wrapped__, "a", atomic=True, cost=lambda v: prices[v]))
    assert groups() == ["a"]
    prices["a"] = Cost(tokens=3)
    bench.storage.control(
        Retry(), [job_id := bench.storage.list_jobs(JobFilter(), limit=1)[0].id], now=bench.clock.now()
    )
    row = bench.run()
    assert (row.id, row.state, row.spent_tokens, calls) == (job_id, "succeeded", 3, ["a"])


def test_cost_error_lets_the_rest_of_its_transaction_commit(bench: Workbench) -> None:
    prices = {}

    def run(ctx) -> None:
        with transaction.atomic():
            ctx.step("a", create.__wrapped__, "a", cost=lambda value: prices[value])
            call_api()
            create("b")
        create("c")

    row = bench.run_once(run)
    assert (row.state, groups()) == ("failed", ["a", "b"])
    prices["a"] = Cost(tokens=100)
    bench.storage.control(Retry(), [row.id], now=bench.clock.now())
    row = bench.run()
    assert (row.state, row.spent_tokens, calls) == ("succeeded", 112, ["a", "api", "b", "c"])


def test_second_cost_error_in_a_transaction_stops_a_job_that_has_a_budget(transactional_db) -> None:
    def run(ctx) -> None:
        with transaction.atomic():
            for name in "abcd":
                ctx.step(name, create.__wrapped__, name, cost=lambda value: 1 / 0)

    handle = job(kind="transactions.unpriced")(run).using(budget=Budget(tokens=5)).enqueue()
    drain(raise_failures=False)
    assert (handle.refresh().state, calls) == ("failed", ["a", "b"])


def test_manual_transaction_warns_once_unless_its_database_holds_the_jobs(bench: Workbench, caplog) -> None:
    def run() -> None:
        transaction.set_autocommit(False)
        try:
            call_api()
            create("a")
            create("b")
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)

    row = bench.run_once(run)
    is_recorded = bench.storage.find_step(row.id, "create#2") is not None
    assert (row.state, is_recorded) == ("succeeded", not bench.storage.capabilities.transactional_enqueue)
    assert caplog.text.count("inside a transaction") == is_recorded
    assert ("step 'create#2' inside a transaction on database 'default'" in caplog.text) is is_recorded
