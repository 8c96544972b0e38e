"""The DBOS driver."""

import os
import signal
import time

import sqlalchemy
from dbos import DBOS, DBOSClient, SendMessage

from soak.bench.peers.drivers import probe

LIMITS = {
    "": {},
    "rate": {"limiter": {"limit": probe.RATE_LIMIT, "period": 60}},
    "tenant": {"partition_concurrency": probe.TENANT_LIMIT},
}


@DBOS.workflow(name="noop")
def noop() -> None:
    probe.tick()


@DBOS.workflow(name="io")
def io() -> None:
    time.sleep(probe.SHORT_WAIT_S)
    probe.tick()


@DBOS.workflow(name="children")
def parent() -> None:
    for handle in [DBOS.start_workflow(noop) for _ in range(probe.CHILDREN)]:
        handle.get_result()
    probe.tick()


@DBOS.workflow(name="messages")
def echo() -> None:
    for number in range(probe.STEPS):
        DBOS.set_event(f"reply-{number}", DBOS.recv())
        probe.tick()


@DBOS.step()
def step() -> None:
    probe.tick()


@DBOS.workflow(name="steps")
def steps() -> None:
    for _ in range(probe.STEPS):
        step()


@DBOS.step()
def answer() -> str:
    return probe.make_answer()


@DBOS.step()
def poll(number: int) -> int:
    return number


@DBOS.workflow(name="child")
def child(number: int) -> int:
    return number


@DBOS.workflow(name="chat")
def chat(count: int) -> int:
    total = 0
    for _ in range(count):
        number = DBOS.recv()
        DBOS.set_event(f"reply-{number}", len(answer()))
        total += number
    return total


@DBOS.workflow(name="calls")
def calls(count: int) -> int:
    return sum(DBOS.start_workflow(child, number).get_result() for number in range(count))


@DBOS.workflow(name="polls")
def polls(count: int) -> int:
    total = 0
    for number in range(count):
        total += poll(number)
        DBOS.sleep(probe.POLL_SLEEP_S)
    return total


def _launch(**options: float) -> None:
    config = {"name": "bench", "system_database_url": os.environ["BENCH_DSN"], "log_level": "WARNING"}
    DBOS(config=config | options)
    DBOS.launch()


def fill(name: str, count: int) -> None:
    _launch()
    DBOS.destroy()
    client = DBOSClient(system_database_url=os.environ["BENCH_DSN"])
    options = {"queue_name": "default", "workflow_name": {"tenants": "noop", "noisy": "io"}.get(name, name)}
    if name in ("tenants", "noisy"):
        workflows = [options | {"queue_partition_key": str(key)} for key in probe.tenants(name, count)]
    else:
        workflows = [options] * (count // (1 + probe.CHILDREN) if name == "children" else count)
    engine = sqlalchemy.create_engine(os.environ["BENCH_DSN"].replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        ids = [client.enqueue_in_transaction(connection, workflow).workflow_id for workflow in workflows]
    if name == "messages":
        client.send_bulk([SendMessage(target, number) for target in ids for number in range(probe.STEPS)])
    client.destroy()


def long_jobs(name: str, counts: list[int]) -> list[float]:
    """Run the workflows in the client's process, where they need no queue."""

    def run(count: int) -> float:
        def request(number: int) -> object:
            DBOS.send(handle.workflow_id, number)
            return DBOS.get_event(handle.workflow_id, f"reply-{number}")

        started = time.perf_counter()
        handle = DBOS.start_workflow({"chat": chat, "calls": calls, "polls": polls}[name], count)
        return probe.time_items(name, count, started, request, handle.get_result)

    _launch(notification_coalesce_sec=0.001)  # The minimum. By default, each reply is delayed by 10 ms.
    try:
        return [run(count) for count in counts]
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
