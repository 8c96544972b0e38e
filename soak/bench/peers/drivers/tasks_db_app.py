"""The django-tasks-db driver."""

from django.db import transaction
from django.tasks import task

from soak.bench.peers.drivers import models


@task
def orm(number: int) -> None:
    models.increment(number)


def fill(name: str, count: int) -> None:
    models.create_tables(name)
    with transaction.atomic():
        for number in range(count):
            orm.enqueue(number)
