"""A debounced job for tests with real workers."""

import fcntl
import time

from django.contrib.auth.models import Group

from django_belay import Debounce, job
from tests.app.worker_jobs import note, site


@job(queue="work", debounce=Debounce(0, key=lambda key, change: key), backoff=[0.05], max_attempts=50)
def count_changes(key: str, change: str) -> str:
    """Write down the argument, and the number of groups whose name starts with the key."""
    with (site() / f"{key}.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note("overlaps", key)
        seen = Group.objects.filter(name__startswith=key).count()
        time.sleep(0.05)
        note(key, f"{change} {seen}")
    return change
