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


def _launch() -> None:
    DBOS(config={"name": "bench", "system_database_url": os.environ["BENCH_DSN"], "log_level": "WARNING"})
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


def work(concurrency: int, polling_interval: float) -> None:
    _launch()
    DBOS.register_queue(
        "default",
        worker_concurrency=concurrency,
        polling_interval_sec=polling_interval,
        **LIMITS[os.environ["BENCH_LIMIT"]],
    )
    signal.pause()
