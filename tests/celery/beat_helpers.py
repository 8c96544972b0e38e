"""Helpers that ``test_beat.py`` shares with other test modules."""

from textwrap import dedent

HOSTS = "now runs Celery's scheduler"
APP = """\
from datetime import date, timedelta
from celery import Celery
from celery.beat import BeatLazyFunc
from celery.schedules import crontab, schedule
from shop.jobs import note

app = Celery("shop", broker="memory://")
app.conf.timezone = "Europe/Berlin"

@app.task(name="record", bind=True)
def record(self, *args, **kwargs):
    note(f"{args} {kwargs}")
"""


def create(project, code, **options):
    """Create a project whose Celery app has the task ``record`` and is configured by ``code``."""
    project.environment = {key: value for key, value in project.environment.items() if "CELERY" not in key}
    project.write("shop/celery.py", APP + dedent(code))
    project.create(
        CELERY={"APP": "shop.celery.app", "ISOLATION": "thread"},
        QUEUES={"default": 2, "celery": 2, "mail": 2},
        **options,
    )


def wait_for_runs(project, count):
    started = len(project.notes())
    project.until(lambda: len(project.notes()) >= started + count)


#: Drives hosted schedulers by hand. ``tick()`` returns the number of jobs of each entry.
HOST = """
    import json, threading
    from collections import Counter
    from datetime import UTC, datetime, timedelta
    from django_belay import schedules
    from django_belay.contrib.celery.beat_host import start_scheduler
    from django_belay.contrib.celery.beat_history import History
    from django_belay.db import storage_for_client
    from django_belay.storage.base import CronRow, JobFilter
    from shop.celery import app

    storage, now, report = storage_for_client().storage, datetime.now(UTC), {}

    def host():
        return start_scheduler(app, History(app, storage, threading.Event()))

    def tick(scheduler):
        for _ in range(30):
            scheduler.tick()
        return Counter(job.cron_name for job in storage.list_jobs(JobFilter(), limit=1000))
"""
