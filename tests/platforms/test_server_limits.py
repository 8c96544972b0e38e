"""Servers that end what takes long, and such that have no room (field lessons 2 and 7)."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_belay.testing.embedded import Cluster
from tests.platforms.scenario import Scene

DISK_MB = 24


def test_a_server_with_little_patience(scene: Scene) -> None:
    """It ends statements that wait for a lock, sessions that idle, and transactions that do."""
    with scene.connect() as connection:
        for name in ("statement_timeout", "idle_session_timeout", "idle_in_transaction_session_timeout"):
            connection.execute(f"ALTER DATABASE \"{connection.info.dbname}\" SET {name} = '400ms'".encode())
        worker = scene.start_worker()
        scene.enqueue("Platforms.Idles", seconds=1.0)
        scene.put_in(2)
        with connection.transaction():
            connection.execute("LOCK TABLE belay_jobs IN ACCESS EXCLUSIVE MODE")
            worker.await_log("canceling statement due to statement timeout")
    scene.put_in(2)
    scene.assert_all_is_well()


@pytest.fixture
def small_disk(cluster: Cluster) -> Iterator[Path]:
    path = cluster.base / "small"
    path.mkdir()
    options = f"size={DISK_MB}m,mode=700,uid={cluster.account.uid},gid={cluster.account.gid}"
    command = ["mount", "-t", "tmpfs", "-o", options, "belay-small", str(path)]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        path.rmdir()
        pytest.skip("this machine lets nobody mount a small disk")
    yield path
    subprocess.run(["umount", "--lazy", str(path)], check=True)


def test_a_full_disk(scene: Scene, small_disk: Path) -> None:
    with scene.connect() as connection:
        connection.execute(f"CREATE TABLESPACE small LOCATION '{small_disk}'".encode())
        connection.execute(
            f'ALTER DATABASE "{connection.info.dbname}" SET default_tablespace = small'.encode()
        )
        for table in ("belay_jobs", "belay_steps"):
            connection.execute(f"ALTER TABLE {table} SET TABLESPACE small".encode())
    scene.put_in(6)
    fill(small_disk / "filler")
    worker = scene.start_worker()
    worker.await_log("No space left on device")
    (small_disk / "filler").unlink()
    scene.put_in(2)
    scene.assert_all_is_well()


def fill(path: Path) -> None:
    with path.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    assert os.statvfs(path).f_bavail == 0
