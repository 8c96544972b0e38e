"""During a deployment, an old worker can claim jobs that newer code enqueued."""

from dataclasses import dataclass
from datetime import timedelta

import pytest

from django_belay import Chunk
from tests.behaviour.workbench import Workbench


@dataclass
class Address:
    city: str


@dataclass
class Letter:
    to: Address | None


def send(to: Address | None): ...


async def send_async(to: Address | None): ...


def send_many(items: list[Letter]): ...


@pytest.mark.parametrize("function", [send, send_async, send_many])
@pytest.mark.parametrize("value", [{"to": None, "new": 1}, {"to": {"city": "Oslo", "new": 1}}])
def test_a_job_with_an_unknown_argument_is_snoozed_for_an_hour(store, clock, function, value):
    bench = Workbench(store, clock)
    bench.define(function, chunk=Chunk(size=2) if function is send_many else None)
    bench.add(input=value, max_attempts=1)
    row = bench.run()
    assert (row.state, row.attempt, row.errors) == ("ready", 0, [])
    clock.advance(timedelta(hours=1))
    assert "unexpected new" in bench.run().errors[0]["error"]


def test_other_invalid_input_fails_at_once(store, clock):
    assert Workbench(store, clock).run_once(send, input={"to": 7}, max_attempts=1).state == "failed"
