"""The same jobs have the same outcomes in a worker and under ``drain()`` in a test's transaction."""

from __future__ import annotations

import pytest
from django.contrib.auth.models import Group
from django.db import transaction
from django.test import TestCase

from django_belay.testing import drain, run_inline
from tests.app.database_jobs import TABLE
from tests.integration.workers import eventually

pytestmark = pytest.mark.release

EXPECTED = {job.kind: outcome for job, outcome in TABLE}


def enqueue_all():
    return [job.enqueue() for job, _ in TABLE]


def get_outcome(handle):
    row = handle.refresh().job
    value = handle.result(timeout=0) if row.state == "succeeded" else None
    if row.state == "failed":
        value = row.errors[-1]["type"].rpartition(".")[2]
    groups = Group.objects.filter(name__startswith=f"{row.kind}:").order_by("name")
    events = [event.payload for event in handle.events()]
    return row.state, value, "".join(group.name[-1] for group in groups), events


def get_outcomes(handles):
    return {handle.job.kind: get_outcome(handle) for handle in handles}


@pytest.mark.django_db(transaction=True)
def test_in_a_worker(start_worker):
    worker, handles = start_worker(), []
    for job, _ in TABLE:  # One at a time, because SQLite cannot wait for a lock while a cursor is open.
        with transaction.atomic():  # Otherwise the outbox gets its row while the job may be running.
            handles.append(job.enqueue())
        eventually(lambda: handles[-1].refresh().state in ("succeeded", "failed"), what=lambda: worker.log)
    assert get_outcomes(handles) == EXPECTED


class TestInATestCase(TestCase):
    def test_drain(self):
        handles = enqueue_all()
        drain()
        assert get_outcomes(handles) == EXPECTED

    def test_inline_in_the_block_of_a_view(self):
        with run_inline(raise_failures=False), transaction.atomic():
            handles = enqueue_all()
        assert get_outcomes(handles) == EXPECTED


@pytest.mark.django_db(transaction=True)
def test_inline_in_a_block_that_commits():
    with run_inline(raise_failures=False), transaction.atomic():
        handles = enqueue_all()
    assert get_outcomes(handles) == EXPECTED
