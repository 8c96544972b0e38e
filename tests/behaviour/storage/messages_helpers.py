"""Helpers that ``test_messages.py`` shares with other test modules."""

from __future__ import annotations

from typing import Any

from django_belay.contract.job import Job, NewJob
from django_belay.contract.outcome import Continued
from django_belay.records.messages import CONTINUED, Inbox
from django_belay.records.reserved import FIRST_KEY
from django_belay.storage.base import Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import make_ack


def continue_job(store: Storage, clock: SimClock, job: Job) -> Any:
    inbox = Inbox.of(job)
    new = NewJob(
        kind="k", meta={FIRST_KEY: inbox.first_id}, unique_key=inbox.address, unique_mode="incomplete"
    )
    return store.ack(make_ack(job, Continued(CONTINUED), new), now=clock.now())
