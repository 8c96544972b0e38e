"""Smoke tests for older PostgreSQL versions. All other tests use the newest version."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_belay.testing.embedded import Cluster, ClusterError
from soak.clusters import find_version, start_version
from tests.platforms.scenario import create_scenario
from tests.prerequisites import ROOT, missing_tool

#: Tests of the areas in which versions differ: DDL, query plans and locking.
VERSION_SENSITIVE_TESTS = (
    "tests/integration/storage/test_schema.py",
    "tests/behaviour/postgres/test_claim_plan.py",
    "tests/behaviour/storage/test_claim.py",
    "tests/behaviour/storage/test_settlement.py",
)


@pytest.fixture(params=[15, 16, 17])
def older(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    try:
        find_version(request.param)
    except ClusterError as error:
        missing_tool(request.config, str(error))
    cluster = start_version(request.param)
    yield cluster
    cluster.stop()


def test_worker_and_storage_on_older_version(older: Cluster, tmp_path: Path) -> None:
    with create_scenario(older.dsn, tmp_path, "scenario") as scenario:
        scenario.start_worker()
        scenario.insert_waves(3)
        scenario.assert_completes()
    command = [sys.executable, "-m", "pytest", "-q", "-n0", "-p", "no:cacheprovider", "--postgres=url"]
    result = subprocess.run(
        [*command, "-k", "not journal and not recovering and not remote", *VERSION_SENSITIVE_TESTS],
        cwd=ROOT,
        env={**os.environ, "BELAY_TEST_DATABASE_URL": older.dsn},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout[-5000:]
