"""One server for the scenes that leave it in order, and a database of its own for each."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from django_belay.testing.embedded import Cluster, start_cluster

pytest.register_assert_rewrite("tests.platforms.scenario")

from tests.platforms.bouncer import Bouncer  # noqa: E402
from tests.platforms.scenario import Scene, scene_on  # noqa: E402

_numbers = count(1)


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """The newest version there is."""
    cluster = start_cluster()
    yield cluster
    cluster.stop()


@pytest.fixture
def scene(cluster: Cluster, tmp_path: Path) -> Iterator[Scene]:
    with scene_on(cluster.dsn, tmp_path, f"scene{next(_numbers)}") as scene:
        yield scene


@pytest.fixture
def bouncer(cluster: Cluster) -> Iterator[Bouncer]:
    bouncer = Bouncer(cluster)
    yield bouncer
    bouncer.close()
