"""A step that commits beside other tasks has the same place among their outcomes in every run."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, transaction

from django_belay import Cost, current_context, db, job, step
from django_belay._api.run_signals import project_hooks
from django_belay.storage.base import JobFilter
from django_belay.testing.clock import SimClock
from tests.behaviour.workbench import Workbench

pytestmark = pytest.mark.merge


@pytest.fixture
def bench(transactional_db) -> Iterator[Workbench]:
    storage = db.storage_for_worker(pool_size=3)
    bench = Workbench(storage, SimClock(), backoff=[0])
    bench.hook(watch_transactions=project_hooks().watch_transactions)
    yield bench
    storage.close()


class Race:
    """Runs a function in a thread. Another task runs a step while that function is in ``pause()``."""

    def __init__(self) -> None:
        self.paused, self.resumed = threading.Event(), threading.Event()
        self.orders: list[list[str]] = []

    def pause(self) -> None:
        self.paused.set()
        assert self.resumed.wait(20)

    def note(self, name: str) -> None:
        self.orders[-1].append(name)

    async def run(self, function) -> None:
        @step
        async def quote() -> None:
            assert await asyncio.to_thread(self.paused.wait, 20)

        async def get_quote() -> None:
            await quote()
            self.note("quote")
            self.resumed.set()

        def call() -> None:
            try:
                function()
            finally:
                connection.close()

        self.orders.append([])
        await asyncio.gather(sync_to_async(call, thread_sensitive=False)(), get_quote())

    def run_twice(self, bench: Workbench, function) -> list[list[str]]:
        async def run(ctx) -> None:
            await self.run(function)
            1 / (ctx.attempt - 1)

        bench.run_once(run)
        row = bench.run()
        assert row.state == "succeeded", row.errors
        return self.orders


@job(kind="commits.notify", queue="mail")
def notify() -> None:
    pass


def create() -> None:
    Group.objects.create(name="seat")


@pytest.mark.parametrize("is_named", [False, True])
def test_atomic_step_is_overtaken_during_its_commit_callback(bench: Workbench, is_named: bool) -> None:
    race = Race()

    def reserve() -> None:
        create()
        transaction.on_commit(race.pause)

    def book() -> None:
        current_context().step("reserve", reserve, atomic=True) if is_named else step(atomic=True)(reserve)()
        race.note("reserve")

    assert race.run_twice(bench, book) == [["quote", "reserve"]] * 2
    assert Group.objects.count() == 1


def test_commit_callback_calls_a_step_and_enqueues(bench: Workbench) -> None:
    race, mails = Race(), []

    @step(atomic=True)
    def send_mail() -> None:
        mails.append(Group.objects.count())

    @step(atomic=True)
    def reserve() -> None:
        create()
        transaction.on_commit(race.pause)
        transaction.on_commit(send_mail)
        transaction.on_commit(notify.enqueue)

    def book() -> None:
        reserve()
        race.note("reserve")

    assert (race.run_twice(bench, book), mails) == ([["quote", "reserve"]] * 2, [1])
    assert len(bench.storage.list_jobs(JobFilter(), limit=3)) == 2


@pytest.mark.postgres
def test_atomic_step_stays_overtaken_if_the_run_ends_in_its_callback(bench: Workbench) -> None:
    race = Race()

    @step(atomic=True)
    def reserve() -> None:
        transaction.on_commit(race.pause)
        transaction.on_commit(lambda: 1 / 0)

    def book() -> None:
        reserve()
        race.note("reserve")

    assert race.run_twice(bench, book) == [["quote"], ["quote", "reserve"]]


@pytest.mark.parametrize("cost", [None, Cost(tokens=1)])
def test_step_in_a_block_stays_ahead_of_outcomes_before_the_commit(bench: Workbench, cost) -> None:
    race = Race()

    def book() -> None:
        with transaction.atomic():
            step(cost=cost)(create)()
            race.note("reserve")
            race.pause()

    assert race.run_twice(bench, book) == [["reserve", "quote"]] * 2


@pytest.mark.parametrize("atomic", [False, True])
def test_step_does_not_keep_the_place_of_a_call_that_rolled_back(bench: Workbench, atomic: bool) -> None:
    race = Race()

    def reserve() -> None:
        race.pause()
        create()

    def book() -> None:
        ctx = current_context()
        if ctx.attempt == 1:
            with transaction.atomic():
                ctx.step("reserve", create)
                raise ConnectionError
        ctx.step("reserve", reserve, atomic=atomic)
        race.note("reserve")

    async def run(ctx) -> None:
        if ctx.attempt == 1:
            await asyncio.gather(sync_to_async(book)())
        await race.run(book)
        1 / (ctx.attempt - 2)

    bench.run_once(run)
    bench.run()
    assert (bench.run().state, race.orders) == ("succeeded", [["quote", "reserve"]] * 2)


def test_timeouts_keep_their_places_around_an_overtaken_step(bench: Workbench) -> None:
    race, seen = Race(), []

    @step(atomic=True)
    def reserve() -> None:
        transaction.on_commit(race.pause)

    @step
    async def quote() -> None:
        assert await asyncio.to_thread(race.paused.wait, 20)

    @step(ignore_args=["gate"])
    async def ship(gate) -> None:
        await gate.wait()

    def book() -> None:
        reserve()
        connection.close()

    async def run(ctx) -> None:
        booking = asyncio.create_task(sync_to_async(book, thread_sensitive=False)())
        shipping = asyncio.create_task(ship(gate := asyncio.Event()))
        await quote()
        seen.append(len((await asyncio.wait([booking], timeout=0.03))[0]))
        race.resumed.set()
        await booking
        seen.append(len((await asyncio.wait([shipping], timeout=0.03))[0]))
        gate.set()
        await shipping
        await ctx.step("confirm", int)
        1 / (ctx.attempt - 1)

    bench.run_once(run)
    assert (bench.run().state, seen) == ("succeeded", [0] * 4)


def test_atomic_step_that_is_not_overtaken_writes_one_record(bench: Workbench) -> None:
    async def run(ctx) -> None:
        await asyncio.gather(ctx.step("reserve", create, atomic=True))

    assert [record.name for record in bench.storage.get_steps(bench.run_once(run).id)] == ["reserve"]
