"""The Celery driver."""

import os

import django
from celery import Celery, chain
from django.conf import settings

django.setup()  # The celery command imports this module before it sets up Django.

from soak.bench.peers.drivers import models, probe  # noqa: E402

app = Celery(broker=os.environ["BENCH_REDIS"])
if settings.DATABASES["default"]["CONN_MAX_AGE"] is None:
    # Without this, Celery closes the connections after every task, whatever their maximum age.
    app.conf.CELERY_DB_REUSE_MAX = 10**9


@app.task
def noop() -> None:
    probe.tick()


@app.task
def orm(number: int) -> None:
    models.increment(number)


def fill(name: str, count: int) -> None:
    models.create_tables(name)
    for number in range(count // 2 if name == "flow" else count):
        if name == "flow":
            chain(noop.si(), noop.si()).delay()
        elif name == "orm":
            orm.delay(number)
        else:
            noop.delay()
