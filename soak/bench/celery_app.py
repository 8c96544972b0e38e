"""The Celery app of the ``celery_bridge`` benchmark."""

import os
import time

from celery import Celery

app = Celery("bench", broker=os.environ["BELAY_BENCH_BROKER"])
app.conf.task_default_queue = "bench"


@app.task(ignore_result=True)
def query(path: str) -> None:
    """Run one query, and append the time to a file."""
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    with open(path, "a") as file:
        file.write(f"{time.time()}\n")
