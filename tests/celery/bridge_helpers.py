"""Helpers that ``test_bridge.py`` shares with other test modules."""

import os
import signal
from textwrap import dedent

from tests.projects.forking import CELERY_MODULES
from tests.projects.project import PRELUDE

APP = """
    from celery import Celery
    app = Celery("site")
    app.config_from_object("django.conf:settings", namespace="CELERY")
    app.autodiscover_tasks()
"""
TASKS = """
from celery import chain, chord, group, signals
from celery.result import AsyncResult
from site_celery import app

@app.task
def add(a, b):
    return a + b
"""
# Leases expire quickly, so that the jobs of a killed worker are reclaimed.
QUICK_RECLAIM = {"LEASE_TTL": 3, "SWEEP_INTERVAL": 0.2}


def create(project, tasks="", settings="", celery=None, **belay):
    """Write a project whose broker is a socket on which nothing listens."""
    project.preloaded = CELERY_MODULES
    project.write("site_celery.py", APP)
    project.write("shop/tasks.py", PRELUDE + TASKS + dedent(tasks))
    broker = f"CELERY_BROKER_URL = 'redis+socket://{project.path}/none.sock'\n"
    project.create(
        settings=broker + dedent(settings), CELERY={"APP": "site_celery.app", **(celery or {})}, **belay
    )


def call(project, code):
    return project.python("from shop.tasks import *\n" + dedent(code))


def summary(project):
    return [(job["kind"].rpartition(".")[2], job["state"], job["attempt"]) for job in project.jobs()]


def kill(worker):
    os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()


def skip_backoff(project):
    """Make reclaimed jobs due, and return whether every job has finished."""
    return call(
        project,
        """
        from django.utils.timezone import now
        from django_belay.db import storage_for_client
        from django_belay.storage.base import JobFilter
        storage = storage_for_client().storage
        deadline = time.monotonic() + 60
        while jobs := storage.list_jobs(JobFilter(states=["ready", "running"]), limit=100):
            assert time.monotonic() < deadline, jobs
            for job in jobs:
                if job.errors:
                    client.reschedule(job.id, now())
            time.sleep(0.1)
        """,
    )
