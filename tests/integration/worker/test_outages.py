"""Real workers whose database is silent or has forgotten them: they end when told, and miss no job."""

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

IMPATIENT = {"OPTIONS": {"connect_timeout": 1, "statement_timeout": 1}}


@pytest.fixture
def network(postgres_server: PostgresServer) -> Iterator[Proxy]:
    """What lies between a worker and its server."""
    proxy = Proxy(lambda: dial(postgres_server.parameters))
    yield proxy
    proxy.close()


def test_a_worker_ends_in_time_though_its_database_says_nothing(
    site: Site, start_worker: StartWorker, network: Proxy
) -> None:
    """Packets that vanish give no error to wait for."""
    database = {**connections["default"].settings_dict, "HOST": "127.0.0.1", "PORT": str(network.port)}
    worker = start_worker(database=database, SHUTDOWN_GRACE=1, STORAGE=IMPATIENT)
    jobs.holds.enqueue(name="h")
    site.started("h")
    network.stall(120)
    time.sleep(0.5)  # for its loops to ask into the silence
    worker.terminate()
    assert worker.wait(60) == 0


def test_a_probe_ends_no_worker_whose_database_is_away(
    start_worker: StartWorker, network: Proxy, tmp_path: Path
) -> None:
    """A restart would mend nothing: its claim loop turns, and asks again."""
    database = {**connections["default"].settings_dict, "HOST": "127.0.0.1", "PORT": str(network.port)}
    file = tmp_path / "alive"
    worker = start_worker("--alive-file", str(file), database=database, STORAGE=IMPATIENT)
    worker.await_log("is ready")
    network.close()
    worker.await_log("no claims until the storage answers")
    noticed_at = time.time()
    eventually(lambda: file.stat().st_mtime > noticed_at + 3, what=lambda: worker.log)


def test_what_was_enqueued_while_nobody_listened_runs_as_soon_as_somebody_does(
    site: Site, start_worker: StartWorker
) -> None:
    """Hints that were sent meanwhile are lost: the worker looks once it listens again."""
    worker = start_worker(LEASE_TTL=3600, IDLE_POLL=600, BUSY_POLL=600, NOTIFY="auto")
    first = jobs.marks.enqueue(name="m")
    eventually(lambda: get_row(first.id).state == "succeeded", what=lambda: worker.log)
    with override_settings(BELAY={**settings.BELAY, "NOTIFY": "off"}):
        unheard = jobs.marks.enqueue(name="m")
    assert get_row(unheard.id).state == "ready"
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'belay listen'"
        )
    eventually(lambda: get_row(unheard.id).state == "succeeded")
