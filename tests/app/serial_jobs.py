"""A serial job for tests with real workers."""

import time

from django_belay import job
from tests.app.worker_jobs import note


@job(queue="work", serial=lambda key, name, how: key, backoff=[0.05], max_attempts=50)
def take_turn(ctx, key: str, name: str, how: str) -> None:
    """Write down the name at the start and the end of each attempt."""
    note(key, name)
    time.sleep(0.02)
    if how == "retry" and ctx.job.attempt == 1:
        raise OSError
    if how == "sleep":
        ctx.sleep("pause", 0.05)
    note(key, name)
