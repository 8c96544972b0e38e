"""Inline mode: what is enqueued runs at once, in the calling process."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any
from unittest import mock

from django_belay import conf
from django_belay._api import enqueue
from django_belay.contract.job import NewJob
from django_belay.db import Insertion
from django_belay.db.client_storage import Then
from django_belay.storage.base import Inserted
from django_belay.testing._drain import drain, is_draining


@contextmanager
def run_inline(*, raise_failures: bool = True) -> Iterator[None]:
    """Within the block an enqueue is followed by ``drain()`` before it returns.

    The job is stored, claimed and acknowledged as in production: its input travels as JSON,
    it runs on the caller's connection and in the caller's transaction; on the journal a rollback
    takes back what it did, not the job. Jobs that a job enqueues run after it. What is not due yet,
    or is to be retried later, stays where it is.

    Args:
        raise_failures: ``enqueue()`` raises what the job raised. Otherwise it ends or is
            retried later, as in production.
    """
    announce = enqueue.announce

    def announce_and_run(jobs: Sequence[NewJob], inserted: Sequence[Inserted]) -> Any:
        announce(jobs, inserted)
        if not is_draining():
            drain(raise_failures=raise_failures)

    with mock.patch.object(enqueue, "announce", announce_and_run), _inserted_at_once():
        yield


@contextmanager
def _inserted_at_once() -> Iterator[None]:
    """Let no row wait for the caller's commit, as on the journal: its job would run after the test has looked,
    and what it raises would reach nobody."""
    if conf.get().journal is None:
        yield
        return
    from django_belay.db.journal import JournalClient

    def insert_now(
        client: JournalClient, jobs: Sequence[NewJob], insert: Any, *, now: datetime, then: Then, what: str
    ) -> Insertion:
        answers = insert(client.storage.reserve_ids(len(jobs), now=now))
        then(answers)
        return Insertion(answers)

    with mock.patch.object(JournalClient, "_insert_on_commit", insert_now):
        yield
