"""Temporary servers and other background processes."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from django_belay.testing.embedded import start_cluster
from soak.clusters import start_version

HOST = "127.0.0.1"
MAX_CONNECTIONS = 210  # Enough for the upper limits of every worker process and their supervisor.


class MeasurementError(Exception):
    """A system did not do the work that it was given."""


def wait_until(condition: Callable[[], object], description: str, timeout: float = 120) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise MeasurementError(f"Timed out waiting for {description}.")
        time.sleep(0.02)


def kill_tree(root: psutil.Process) -> None:
    with suppress(psutil.NoSuchProcess):
        root.suspend()  # Prevent it from starting more children.
        for process in (root, *root.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                process.kill()


@contextmanager
def background(
    command: Sequence[str], directory: Path, environment: Mapping[str, str] | None = None
) -> Iterator[psutil.Popen]:
    """Run a command that logs to ``directory``. On exit, kill it and its descendants."""
    with (directory / "log").open("a") as log:
        process = psutil.Popen(
            command,
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            process_group=0,
        )
    try:
        yield process
    finally:
        kill_tree(process)
        process.wait()


def _free_port() -> int:
    with socket.create_server((HOST, 0)) as server:
        return int(server.getsockname()[1])


@contextmanager
def postgres(major: int | None) -> Iterator[int]:
    """Run PostgreSQL and yield its TCP port."""
    cluster = start_cluster() if major is None else start_version(major)
    try:
        port = _free_port()
        with (cluster.data / "postgresql.conf").open("a") as file:
            file.write(f"listen_addresses = '{HOST}'\nport = {port}\nmax_connections = {MAX_CONNECTIONS}\n")
        cluster.restart("fast")
        yield port
    finally:
        cluster.stop()


@contextmanager
def redis(directory: Path, *, save: bool) -> Iterator[int]:
    """Run Redis on the snapshot in ``directory`` and yield its port. With ``save``, write a snapshot on exit."""
    port = _free_port()
    with background(["redis-server", "--bind", HOST, "--port", str(port)], directory) as server:
        wait_until(lambda: "Ready to accept" in (directory / "log").read_text(), "Redis")
        yield port
        if save:
            server.terminate()
            server.wait(30)
