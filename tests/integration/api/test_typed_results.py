"""Typed results, and async waits in a test's transaction."""

import asyncio
from dataclasses import dataclass, field
from decimal import Decimal

import pydantic
import pytest
from asgiref.sync import async_to_sync, sync_to_async

from django_belay import Chunk, enqueue_job, get_job, job, step
from django_belay.exceptions import ConfigurationError, InvalidInput, JobCancelled
from django_belay.testing import assert_enqueued, drain
from django_belay.workflows import Workflow
from tests.app import jobs

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]


@dataclass
class Quote:
    net: Decimal
    gross: Decimal = field(init=False)

    def __post_init__(self):
        self.gross = self.net * 2


def quote(net: Decimal) -> Quote:
    return Quote(net)


async def async_quote(net: Decimal) -> Quote:
    return Quote(net)


@pytest.mark.parametrize("function", [quote, async_quote])
def test_typed_result(function):
    handle = job(kind="typed.quote")(function).enqueue(Decimal("9.90"))
    drain()
    assert handle.result() == {"net": "9.90", "gross": "19.80"}
    assert handle.typed_result() == Quote(Decimal("9.90"))
    assert async_to_sync(get_job(handle.id).atyped_result)() == Quote(Decimal("9.90"))


def test_typed_result_errors():
    @job(kind="typed.wrong")
    def wrong() -> list[int]:
        return ["1"]

    @job(kind="typed.chunk", queue="typed", chunk=Chunk(gather=0))
    def chunk(items) -> list[int]:
        return [1]

    mismatched, cancelled, chunked = wrong.enqueue(), wrong.enqueue(), chunk.enqueue()
    cancelled.cancel()
    drain()
    with pytest.raises(InvalidInput, match=r"result\[0\].*expected int"):
        mismatched.typed_result()
    with pytest.raises(JobCancelled):
        cancelled.typed_result()
    with pytest.raises(ConfigurationError, match="whole chunk"):
        chunked.typed_result()


def test_pydantic_argument_step_value_and_result():
    class Price(pydantic.BaseModel):
        net: Decimal

    @step
    def doubled(price: Price) -> Price:
        return Price(net=price.net * 2)

    @job(kind="typed.price")
    def double(ctx, price: Price) -> Price:
        ctx.step("price", lambda: price)
        return Price(net=doubled(price).net)

    handle = double.enqueue(Price(net="1.5"))
    drain()
    assert handle.steps()[0].value == {"net": "1.5"}
    assert handle.typed_result() == Price(net=3)


def test_async_wait_for_a_job_that_only_the_test_sees_is_rejected(monkeypatch):
    monkeypatch.setattr("django_belay._api.results.ASYNC_TEST_POLLS", 1)
    monkeypatch.setattr("django_belay.workflows._handle.ASYNC_TEST_POLLS", 1)
    workflow = Workflow()
    workflow.add("a", jobs.plain, number=1)
    for wait in (jobs.plain.enqueue(1).aresult, workflow.enqueue().await_end):
        with pytest.raises(ConfigurationError, match="only this test sees it"):
            async_to_sync(asyncio.wait_for)(wait(), 10)


def test_another_task_can_run_the_job_during_an_async_wait():
    async def wait_and_drain():
        waiting = asyncio.create_task((await jobs.plain.aenqueue(1)).aresult())
        for _ in range(10):  # Let the wait start polling.
            await sync_to_async(lambda: None)()
        await sync_to_async(drain)()
        return await waiting

    assert async_to_sync(wait_and_drain)() == 2


@pytest.mark.parametrize("is_dataclass", [False, True])
def test_pydantic_chunk_items(is_dataclass):

    class Item(object if is_dataclass else pydantic.BaseModel):
        net: Decimal = pydantic.Field(alias="netPrice", gt=0)
        tags: list[str] = pydantic.Field(default_factory=list)

    item_type = pydantic.dataclasses.dataclass(Item) if is_dataclass else Item
    received = []

    @job(kind="typed.items", queue="typed", chunk=Chunk(gather=0), unique=True)
    def collect(items: list[item_type]):
        received.extend(items)

    first = collect.enqueue(net=Decimal("1.5"))
    assert first == collect.enqueue(Decimal("1.5"), []) == enqueue_job("typed.items", {"net": "1.5"})
    assert_enqueued(collect, net=Decimal("1.5"), tags=[], count=1)
    with pytest.raises(InvalidInput, match="greater_than"):
        collect.enqueue(net=0)
    with pytest.raises(InvalidInput, match="unexpected tag"):
        collect.enqueue(net=1, tag="a")
    drain()
    assert received == [item_type(netPrice="1.5")]
