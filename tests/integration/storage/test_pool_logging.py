"""The storage's pool stays out of psycopg's log, and hides nothing of the project's pools."""

import logging
import subprocess
import sys
from contextlib import closing

import pytest
from psycopg_pool import ConnectionPool

from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from tests.integration.workers import eventually

pytestmark = pytest.mark.postgres


def test_only_the_projects_pool_is_logged(postgres_server, caplog):
    caplog.set_level(logging.INFO, "psycopg.pool")
    missing = {**postgres_server.parameters, "dbname": "misspelled"}
    with (
        closing(PoolSession(postgres_server.parameters)) as working,
        closing(PoolSession(missing, PoolOptions(min_size=1))) as failing,
    ):
        with working.borrow() as lent:
            lent.close()
        eventually(lambda: failing._pool.get_stats().get("connections_errors"))
    assert caplog.messages == []
    with ConnectionPool(kwargs=missing, min_size=1):
        eventually(lambda: "misspelled" in caplog.text)


def test_importing_the_storage_leaves_the_level_alone():
    code = (
        "import logging, django_belay.storage.postgres.pool; print(logging.getLogger('psycopg.pool').level)"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "0"
