"""An owner's garbage collector looks at young objects only: what is served must not need more."""

from __future__ import annotations

import gc
import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from django_belay.exceptions import JobNotFound
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import end, running
from tests.behaviour.rpc_server import Serving


def test_requests_and_clients_that_come_and_go_leave_no_cycles(
    own_journal: Callable[[], JournalStore], clock: SimClock
) -> None:
    with tempfile.TemporaryDirectory(prefix="belay-") as directory:
        serving = Serving(own_journal(), Path(directory) / "s")
        clients = []

        def ask() -> None:
            with closing(RemoteStore(serving.dial, timeout_s=30.0)) as client:
                clients.append(client)  # a client's own cycles are not the owner's
                [job] = running(client, clock)
                end(client, clock, job)
                client.list_jobs(JobFilter(), limit=10)
                with pytest.raises(JobNotFound):
                    client.get_job(5)

        ask()
        gc.collect()
        for _ in range(30):
            ask()
        try:
            assert gc.collect() < 30  # not one each; the test's own tools may leave a few
        finally:
            serving.stop()
            serving.store.close()
