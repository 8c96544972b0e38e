"""The Celery driver."""

import os

import django
from celery import Celery

django.setup()  # The celery command imports this module before it sets up Django.

from soak.bench.peers.drivers import models  # noqa: E402

app = Celery(broker=os.environ["BENCH_REDIS"])


@app.task
def orm(number: int) -> None:
    models.increment(number)


def fill(name: str, count: int) -> None:
    models.create_tables(name)
    for number in range(count):
        orm.delay(number)
