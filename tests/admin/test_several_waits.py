"""The admin's pages for a job that waits for several things, or for a message."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest
from django.test import Client

from django_belay import client as belay
from django_belay.contract.job import Job
from django_belay.contract.names import CHILDREN_SIGNAL
from django_belay.records.reserved import MESSAGE_SIGNAL
from tests.admin.detail_helpers import HOSTILE, read
from tests.admin.helpers import act
from tests.app import jobs
from tests.behaviour.operations import make_awaiting
from tests.integration.manual_worker import ack, claim, storage

pytestmark = pytest.mark.django_db


def park_on(*names: str, scope: str | None = None) -> Job:
    jobs.plain.enqueue(1)
    [job] = claim()
    first, *others = (make_awaiting(job, name, scope=scope) for name in names)
    ack(job, replace(first, others=tuple(others)))
    return job


def test_status_lists_everything_that_resumes_job(admin_client: Client) -> None:
    job = park_on("paid", CHILDREN_SIGNAL, MESSAGE_SIGNAL)
    assert "Waiting for its child jobs or a message or signal paid" in read(admin_client, job.id)

    belay.reschedule(job.id, datetime.now(UTC))
    page = read(admin_client, job.id)
    assert "Next deadline:" in page
    assert "$waits" not in page
    assert "$timeout" not in page

    belay.freeze(job.id)
    assert "it will wait for its child jobs or a message or signal paid" in read(admin_client, job.id)


def test_long_list_is_shortened_and_escaped(admin_client: Client) -> None:
    job = park_on(HOSTILE, *(f"part-{number:03}" for number in range(100)))
    page = read(admin_client, job.id)
    assert "signal <script>alert(1)</script>" in page
    assert "signal part-018 or …" in page


def test_wait_for_message_hides_its_signal(admin_client: Client) -> None:
    job = park_on(MESSAGE_SIGNAL, scope="$inbox:1")
    storage().write_signal("$inbox:1", MESSAGE_SIGNAL, None, now=datetime.now(UTC))
    page = read(admin_client, job.id)
    assert "Waiting for a message." in page
    assert page.count("$inbox:1") == 1  # In the table of columns.


def test_signal_form_suggests_each_awaited_signal(admin_client: Client) -> None:
    ids = [park_on("paid", "refunded", CHILDREN_SIGNAL).id, park_on("refunded").id]
    page = act(admin_client, "signal", ids=ids)
    assert list(page.context["form"].names().items()) == [("refunded", 2), ("paid", 1)]
