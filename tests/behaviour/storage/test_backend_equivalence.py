"""PostgreSQL and the journal through the same random histories; ``python -m soak.compare`` runs thousands."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

from django_belay.testing.postgres import PostgresServer
from soak.database import fresh_database
from tests.behaviour.backends import Worlds, worlds
from tests.behaviour.histories import machine_of

# About 20 seconds; each history runs on three storages.
HISTORIES = settings(
    max_examples=40,
    stateful_step_count=25,
    database=None,
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)


@pytest.fixture
def made(postgres_server: PostgresServer, tmp_path: Path) -> Iterator[Worlds]:
    with (
        fresh_database(postgres_server, "belay_same_outcomes") as database,
        worlds(database.parameters, tmp_path / "journals") as made,
    ):
        yield made


def test_every_storage_comes_to_the_same(made: Worlds) -> None:
    run_state_machine_as_test(machine_of(made.make, made.end), settings=HISTORIES)  # type: ignore[no-untyped-call]
    assert made.made >= HISTORIES.max_examples
