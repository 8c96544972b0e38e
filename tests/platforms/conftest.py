"""Fixtures for a shared PostgreSQL server with a separate database per test."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from django_belay.testing.embedded import Cluster, start_cluster

pytest.register_assert_rewrite("tests.platforms.scenario")

from soak.bouncer import Bouncer, find_program  # noqa: E402
from tests.platforms.scenario import Scenario, create_scenario  # noqa: E402
from tests.prerequisites import missing_tool  # noqa: E402

_numbers = count(1)


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """Start the newest embedded PostgreSQL version."""
    cluster = start_cluster()
    yield cluster
    cluster.stop()


@pytest.fixture
def scenario(cluster: Cluster, tmp_path: Path) -> Iterator[Scenario]:
    with create_scenario(cluster.dsn, tmp_path, f"scenario{next(_numbers)}") as scenario:
        yield scenario


@pytest.fixture(scope="session")
def pgbouncer_path(pytestconfig: pytest.Config) -> str:
    return find_program() or missing_tool(pytestconfig, "PgBouncer is not installed.")


@pytest.fixture
def bouncer(pgbouncer_path: str, cluster: Cluster) -> Iterator[Bouncer]:
    bouncer = Bouncer(pgbouncer_path, cluster)
    yield bouncer
    bouncer.close()
