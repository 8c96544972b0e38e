"""The journal owner only garbage-collects young objects, so serving requests must not create cycles."""

from __future__ import annotations

import gc
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from django_belay.exceptions import JobNotFound
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add_running
from tests.behaviour.rpc_server import ServerThread


def test_requests_and_connections_leave_no_reference_cycles(
    own_journal: Callable[[], JournalStore], clock: SimClock
) -> None:
    with tempfile.TemporaryDirectory(prefix="belay-") as directory:
        serving = ServerThread(own_journal(), Path(directory) / "s")
        clients = []

        def run_client() -> None:
            with closing(RemoteStore(serving.connect, timeout_s=30.0)) as client:
                clients.append(client)  # Keep the client alive so that its cycles aren't counted.
                [job] = add_running(client, clock)
                ack_job(client, clock, job)
                client.list_jobs(JobFilter(), limit=10)
                with pytest.raises(JobNotFound):
                    client.get_job(5)

        run_client()
        gc.freeze()  # The objects of earlier tests can become garbage at any time.
        gc.set_debug(gc.DEBUG_SAVEALL)  # This includes the garbage that automatic collections find.
        try:
            for _ in range(30):
                run_client()
            gc.collect()
            found = Counter(type(item).__qualname__ for item in gc.garbage)
            assert found.total() < 30, found  # Fewer than one per client. The test itself may leave a few.
        finally:
            gc.set_debug(0)
            gc.garbage.clear()
            serving.stop()
            serving.store.close()
