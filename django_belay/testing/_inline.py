"""Inline mode, in which jobs run as soon as they are enqueued."""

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
from django_belay.db.client_storage import InsertCallback
from django_belay.storage.base import Inserted
from django_belay.testing._drain import drain, is_draining


@contextmanager
def run_inline(*, raise_failures: bool = True) -> Iterator[None]:
    """Return a context manager in which every enqueue calls ``drain()`` before it returns.

    Jobs are serialized, stored, claimed and acked as in production, but run in the caller's transaction. On
    the journal backend, a rollback undoes a job's database changes but not the job itself. Jobs enqueued by
    a job run after it. Future jobs and retries stay in the queue.

    Args:
        raise_failures: Whether ``enqueue()`` raises the exception of a failed attempt.
    """
    announce = enqueue.send_job_enqueued

    def announce_and_run(jobs: Sequence[NewJob], inserted: Sequence[Inserted]) -> Any:
        announce(jobs, inserted)
        if not is_draining():
            drain(raise_failures=raise_failures)

    with mock.patch.object(enqueue, "send_job_enqueued", announce_and_run), _insert_immediately():
        yield


@contextmanager
def _insert_immediately() -> Iterator[None]:
    """Make the journal insert jobs before the commit, so that the test sees their effects and exceptions."""
    if conf.get().journal is None:
        yield
        return
    from django_belay.db.journal import JournalClient

    def insert_now(
        client: JournalClient,
        jobs: Sequence[NewJob],
        insert: Any,
        *,
        now: datetime,
        then: InsertCallback,
        **_: Any,
    ) -> Insertion:
        results = insert(client.storage.reserve_ids(len(jobs), now=now))
        then(results)
        return Insertion(results)

    with mock.patch.object(JournalClient, "_insert_on_commit", insert_now):
        yield
