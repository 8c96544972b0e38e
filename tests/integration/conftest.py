"""Fixtures that start real worker processes."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.workers import Site, StartWorker, worker_site


@pytest.fixture
def site_and_start(tmp_path: Path, belay_wakeups: bool) -> Iterator[tuple[Site, StartWorker]]:
    with worker_site(tmp_path) as (site, start):
        notify = "auto" if belay_wakeups else "off"
        yield site, lambda *arguments, **options: start(*arguments, **{"NOTIFY": notify, **options})


@pytest.fixture
def site(site_and_start: tuple[Site, StartWorker]) -> Site:
    return site_and_start[0]


@pytest.fixture
def start_worker(site_and_start: tuple[Site, StartWorker]) -> StartWorker:
    return site_and_start[1]


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A local port that is reserved for the test and refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]
