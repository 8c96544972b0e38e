"""Real workers that lose their connections to PostgreSQL."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.conf import settings
from django.db import connection, connections
from django.test import override_settings

from django_belay.testing.postgres import PostgresServer
from soak.proxy import Proxy, dial
from tests.app import worker_jobs as jobs
from tests.integration.lookups import get_row
from tests.integration.workers import Site, StartWorker, eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]

SHORT_TIMEOUTS = {"OPTIONS": {"connect_timeout": 1, "statement_timeout": 1}}


@pytest.fixture
def network(postgres_server: PostgresServer) -> Iterator[Proxy]:
    """A proxy between the worker and PostgreSQL."""
    proxy = Proxy(lambda: dial(postgres_server.parameters))
    yield proxy
    proxy.close()


def test_worker_shuts_down_while_the_database_is_unresponsive(
    site: Site, start_worker: StartWorker, network: Proxy
) -> None:
    """Dropped packets cause no connection error, so only timeouts can end the worker's queries."""
    database = {**connections["default"].settings_dict, "HOST": "127.0.0.1", "PORT": str(network.port)}
    worker = start_worker(database=database, SHUTDOWN_GRACE=1, STORAGE=SHORT_TIMEOUTS)
    jobs.holds.enqueue(name="h")
    site.started("h")
    network.stall(120)
    time.sleep(0.5)  # Let the worker's loops send queries that get no response.
    worker.terminate()
    assert worker.wait(60) == 0


def test_alive_file_is_updated_during_an_outage(
    start_worker: StartWorker, network: Proxy, tmp_path: Path
) -> None:
    """A liveness probe must not restart the worker, because that would not help."""
    database = {**connections["default"].settings_dict, "HOST": "127.0.0.1", "PORT": str(network.port)}
    file = tmp_path / "alive"
    worker = start_worker("--alive-file", str(file), database=database, STORAGE=SHORT_TIMEOUTS)
    worker.await_log("is ready")
    network.close()
    worker.await_log("Storage is unavailable; paused claiming jobs")
    noticed_at = time.time()
    eventually(lambda: file.stat().st_mtime > noticed_at + 3, what=lambda: worker.log)


def test_worker_polls_after_its_listener_reconnects(site: Site, start_worker: StartWorker) -> None:
    """Notifications sent while the listener was disconnected are lost."""

    def enqueue_unnoticed() -> int | None:
        """Enqueue without a notification. Return ``None`` if a poll in progress claimed the job anyway."""
        with override_settings(BELAY={**settings.BELAY, "NOTIFY": "off"}):
            job_id = jobs.marks.enqueue(name="m").id
        time.sleep(0.2)
        return job_id if get_row(job_id).state == "ready" else None

    worker = start_worker(LEASE_TTL=3600, IDLE_POLL=600, BUSY_POLL=600, NOTIFY="auto")
    first = jobs.marks.enqueue(name="m")
    eventually(lambda: get_row(first.id).state == "succeeded", what=lambda: worker.log)
    unnoticed = eventually(enqueue_unnoticed)
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'belay listen'"
        )
    eventually(lambda: get_row(unnoticed).state == "succeeded")
