"""Workers recover from server-side timeouts and a full disk."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from psycopg.conninfo import make_conninfo

from django_belay.testing.embedded import Cluster
from tests.platforms.scenario import Scenario

DISK_MB = 24


def test_worker_survives_server_timeouts(scenario: Scenario) -> None:
    with scenario.connect() as connection:
        for name in ("statement_timeout", "idle_session_timeout", "idle_in_transaction_session_timeout"):
            connection.execute(f"ALTER DATABASE \"{connection.info.dbname}\" SET {name} = '400ms'".encode())
        worker = scenario.start_worker()
        scenario.enqueue("Platforms.Idles", seconds=1.0)
        scenario.insert_waves(2)
        with connection.transaction():
            connection.execute("LOCK TABLE belay_jobs IN ACCESS EXCLUSIVE MODE")
            worker.await_log("canceling statement due to statement timeout")
    # Keep the timeouts for the worker, but not for the test's own queries, which a busy machine can delay.
    timeouts_off = "-c statement_timeout=0 -c idle_session_timeout=0"
    scenario.dsn = make_conninfo(scenario.dsn, options=timeouts_off)
    scenario.insert_waves(2)
    scenario.assert_completes()


@pytest.fixture
def small_disk(cluster: Cluster) -> Iterator[Path]:
    path = cluster.base / "small"
    path.mkdir()
    options = f"size={DISK_MB}m,mode=700,uid={cluster.account.uid},gid={cluster.account.gid}"
    command = ["mount", "-t", "tmpfs", "-o", options, "belay-small", str(path)]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        path.rmdir()
        pytest.skip("Mounting a tmpfs is not permitted.")
    yield path
    subprocess.run(["umount", "--lazy", str(path)], check=True)


def test_worker_survives_full_disk(scenario: Scenario, small_disk: Path) -> None:
    with scenario.connect() as connection:
        connection.execute(f"CREATE TABLESPACE small LOCATION '{small_disk}'".encode())
        connection.execute(
            f'ALTER DATABASE "{connection.info.dbname}" SET default_tablespace = small'.encode()
        )
        for table in ("belay_jobs", "belay_steps"):
            connection.execute(f"ALTER TABLE {table} SET TABLESPACE small".encode())
    scenario.insert_waves(6)
    fill(small_disk / "filler")
    worker = scenario.start_worker()
    worker.await_log("No space left on device")
    (small_disk / "filler").unlink()
    scenario.insert_waves(2)
    scenario.assert_completes()


def fill(path: Path) -> None:
    with path.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    assert os.statvfs(path).f_bavail == 0
