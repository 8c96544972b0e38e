"""The Procrastinate driver, which uses its Django integration."""

from procrastinate.contrib.django import app

from soak.bench.peers.drivers import models


@app.task
def orm(number: int) -> None:
    models.increment(number)


def fill(name: str, count: int) -> None:
    models.create_tables(name)
    orm.batch_defer(*({"number": number} for number in range(count)))
