"""The workloads of ``soak.bench.snapshot``. Only processes that have its rate limit may import this."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable
from typing import Any

from django_belay import JobContext, job, step

TENANTS = 50

logger = logging.getLogger(__name__)
logger.setLevel(logging.INFO)
_numbers = itertools.count()


@job(queue="bench")
def plain(number: int, tenant: int) -> None:
    pass


@job(queue="bench", serial=lambda number: str(number))
def serial(number: int, tenant: int) -> None:
    pass


@job(queue="bench", serial=lambda tenant: str(tenant))
def serial_by_tenant(number: int, tenant: int) -> None:
    pass


@job(queue="bench", debounce=0.01)
def debounced(number: int, tenant: int) -> None:
    pass


@job(queue="bench", unique=True)
def unique(number: int, tenant: int) -> None:
    pass


@job(queue="bench")
def parent(ctx: JobContext, inputs: list[dict[str, int]]) -> None:
    ctx.map_children("all", plain, inputs)


@step(rate="bench")
def request() -> None:
    pass


@job(queue="bench")
def step_limit(number: int, tenant: int) -> None:
    request()


@job(queue="bench")
def logs(number: int, tenant: int) -> None:
    logger.info("Job %d has run.", number)


def make_inputs(count: int) -> list[dict[str, int]]:
    return [{"number": number, "tenant": number % TENANTS} for number in itertools.islice(_numbers, count)]


def _enqueue(definition: Any) -> Callable[[int], object]:
    return lambda count: definition.enqueue_many(make_inputs(count))


#: A function that enqueues a number of jobs, for each workload.
WORKLOADS: dict[str, Callable[[int], object]] = {
    "plain": _enqueue(plain),
    "limited": _enqueue(plain.using(queue="limited")),
    "partitioned": _enqueue(plain.using(queue="partitioned")),
    "fair": _enqueue(plain.using(queue="fair")),
    "serial": _enqueue(serial),
    "serial-50-keys": _enqueue(serial_by_tenant),
    "debounced": _enqueue(debounced),
    "unique": _enqueue(unique),
    "children": lambda count: parent.enqueue(make_inputs(count)),
    "step-limit": _enqueue(step_limit),
    "logs": _enqueue(logs),
}
