"""The DBOS driver."""

import os
import signal

from dbos import DBOS, DBOSClient

from soak.bench.peers.drivers import probe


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
    for _ in range(count):
        client.enqueue({"queue_name": "default", "workflow_name": name})
    client.destroy()


def work(concurrency: int, polling_interval: float) -> None:
    _launch()
    DBOS.register_queue("default", worker_concurrency=concurrency, polling_interval_sec=polling_interval)
    signal.pause()
