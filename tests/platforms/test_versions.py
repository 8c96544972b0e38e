"""The older versions of PostgreSQL that are supported; all other tests run on the newest."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_belay.testing.embedded import Cluster, start_cluster
from tests.integration.workers import ROOT
from tests.platforms.scenario import scene_on

#: Where versions differ: DDL, plans, locks.
CHOSEN = (
    "tests/integration/storage/test_schema.py",
    "tests/behaviour/postgres/test_claim_plan.py",
    "tests/behaviour/storage/test_claim.py",
    "tests/behaviour/storage/test_settlement.py",
)


@pytest.fixture(params=[15, 16])
def older(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    cluster = start_cluster(major=request.param)
    yield cluster
    cluster.stop()


def test_jobs_of_all_kinds_and_the_schemas_and_claims_own_tests(older: Cluster, tmp_path: Path) -> None:
    with scene_on(older.dsn, tmp_path, "scene") as scene:
        scene.start_worker()
        scene.put_in(3)
        scene.assert_all_is_well()
    command = [sys.executable, "-m", "pytest", "-q", "-n0", "-p", "no:cacheprovider", "--postgres=url"]
    done = subprocess.run(
        [*command, "-k", "not journal and not recovering and not remote", *CHOSEN],
        cwd=ROOT,
        env={**os.environ, "BELAY_TEST_DATABASE_URL": older.dsn},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-5000:]
