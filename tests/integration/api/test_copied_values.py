"""A call keeps the values that it was given, and each reader gets its own. The table of values has the common cases."""

from enum import Enum
from functools import partial

import pytest
from django.db import transaction

from django_belay import Batch, client, get_job, job
from django_belay.exceptions import InvalidInput
from django_belay.testing import drain, override_belay
from django_belay.workflows import call, call_kind

pytestmark = pytest.mark.django_db(transaction=True)

REQUEST = {"groups": []}


class Status(str, Enum):  # noqa: UP042
    PAID = "paid"


def capture_request():
    return REQUEST


@job(kind="copied_values.echo")
def echo(value, tenant: str = "public"):
    return value


def test_meta_function_that_reuses_its_containers():
    batch = Batch()
    with override_belay(META=[f"{__name__}.capture_request"]):
        for name in ("ann", "bo"):
            REQUEST["groups"][:] = [name]
            batch.add(echo, name)
        handles = batch.enqueue().jobs()
    assert [handle.job.meta["groups"] for handle in handles] == [["ann"], ["bo"]]


def test_input_that_gains_its_partition_argument():
    batch, value = Batch(), ["before"]
    with override_belay(QUEUES={"default": {"partition": ("input", "tenant")}}):
        batch.add(echo, value)
        value[0] = "after"
        [handle] = batch.enqueue().jobs()
    assert handle.job.input == {"value": ["before"], "tenant": "public"}


def test_key_function_still_gets_the_callers_objects():
    handle = echo.using(unique=lambda value: value[0].name).enqueue([Status.PAID])
    assert handle.job.unique_key == "PAID"


def test_value_that_cannot_be_copied_is_rejected_when_it_is_added():
    value = []
    value.append(value)
    bound = call(echo, value)
    with pytest.raises(InvalidInput, match="contains itself"):
        Batch().add(bound)


@pytest.mark.parametrize("bind", [partial(call, echo), lambda ids: call_kind(echo.kind, {"value": ids})])
def test_call_is_copied_when_it_is_added(bind):
    ids, batch = [], Batch()
    bound = bind(ids)
    ids.append(1)
    batch.add(bound)
    ids.append(2)
    assert batch.enqueue().job("0").job.input == {"value": [1]}


def test_changing_what_was_read_leaves_the_stored_job_alone():
    handle = echo.using(meta={"tags": ["a"]}).enqueue({"ids": [1]})
    handle.signal("note", {"ids": [1]})
    for row in (get_job(handle.id).job, client.list_jobs()[0].job):
        row.input["value"].clear()
        row.meta["tags"].clear()
    handle.signals()[0].payload.clear()
    assert (get_job(handle.id).job.meta, handle.signals()[0].payload) == ({"tags": ["a"]}, {"ids": [1]})
    drain()
    assert handle.result() == {"ids": [1]}


@pytest.mark.first_case
@pytest.mark.parametrize("number", [1e16, -2.5e19, 1.2345678901234567e16, 1.7976931348623157e308])
def test_large_float_stays_a_float(number):
    value = [number, {"1e+20]": f'\\":{number},'}, 1e-7, 10**16]
    handles = [echo.enqueue(value), *echo.enqueue_many([{"value": value}] * 2).handles()]
    handles[0].signal("note", number)
    assert [repr(get_job(one.id).job.input["value"]) for one in handles] == [repr(value)] * 3
    assert repr(handles[0].signals()[0].payload) == repr(number)


@job(kind="copied_values.typed")
def typed(value: list[int]):
    return value


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("bind", "expected"),
    [
        (lambda ids: call(echo, ids), [0, 1]),
        (lambda ids: call(echo, value={"ids": ids}), {"ids": [0, 1]}),
        (lambda ids: call_kind("elixir.report", {"value": ids}), [0, 1]),
        (lambda ids: call(typed, ids), [0]),
    ],
    ids=["untyped", "nested", "call_kind", "typed"],
)
@pytest.mark.parametrize("queue", [1, {"partition": ("input", "tenant")}], ids=["plain", "partitioned"])
def test_completion_job_reads_untyped_arguments_when_its_batch_is_enqueued(bind, expected, queue):
    ids = []
    with override_belay(QUEUES={"default": queue}), transaction.atomic():
        bound = bind(ids)
        ids.append(0)
        batch = Batch(on_complete=bound)
        ids.append(1)
        batch.add(echo, ids)
        handle = batch.enqueue()
        ids.clear()
    assert handle.on_complete.job.input["value"] == expected
