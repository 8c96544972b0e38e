"""The DBOS driver."""

import os
import signal

import sqlalchemy
from dbos import DBOS, DBOSClient

from soak.bench.peers.drivers import probe

LIMITS = {
    "": {},
    "tenant": {"partition_concurrency": probe.TENANT_LIMIT},
}


@DBOS.workflow(name="noop")
def noop() -> None:
    probe.tick()


@DBOS.workflow(name="children")
def parent() -> None:
    for handle in [DBOS.start_workflow(noop) for _ in range(probe.CHILDREN)]:
        handle.get_result()
    probe.tick()


@DBOS.step()
def step() -> None:
    probe.tick()


@DBOS.workflow(name="steps")
def steps() -> None:
    for _ in range(probe.STEPS):
        step()


@DBOS.workflow(name="child")
def child(number: int) -> int:
    return number


@DBOS.workflow(name="calls")
def calls(count: int) -> int:
    return sum(DBOS.start_workflow(child, number).get_result() for number in range(count))


def _launch(**options: float) -> None:
    config = {"name": "bench", "system_database_url": os.environ["BENCH_DSN"], "log_level": "WARNING"}
    DBOS(config=config | options)
    DBOS.launch()


def fill(name: str, count: int) -> None:
    _launch()
    DBOS.destroy()
    client = DBOSClient(system_database_url=os.environ["BENCH_DSN"])
    options = {"queue_name": "default", "workflow_name": "noop" if name == "tenants" else name}
    if name == "tenants":
        workflows = [
            options | {"queue_partition_key": str(number % probe.TENANTS)} for number in range(count)
        ]
    else:
        workflows = [options] * (count // (1 + probe.CHILDREN) if name == "children" else count)
    engine = sqlalchemy.create_engine(os.environ["BENCH_DSN"].replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        for workflow in workflows:
            client.enqueue_in_transaction(connection, workflow)
    client.destroy()


def time_calls(jobs: int, count: int) -> list[float]:
    """Run the workflows in the client's process, where they need no queue."""

    def run(count: int) -> object:
        return DBOS.start_workflow(calls, count).get_result()

    _launch(notification_coalesce_sec=0.001)  # The minimum. By default, notifications are delayed by 10 ms.
    try:
        return [probe.time_calls(run, count) for _ in range(jobs)]
    finally:
        DBOS.destroy()


def work(concurrency: int, polling_interval: float) -> None:
    _launch()
    DBOS.register_queue(
        "default",
        worker_concurrency=concurrency,
        polling_interval_sec=polling_interval,
        **LIMITS[os.environ["BENCH_LIMIT"]],
    )
    signal.pause()
