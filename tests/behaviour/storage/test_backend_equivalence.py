"""Run the same random operations on every backend. ``python -m tests.behaviour.compare`` runs many more."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis.stateful import run_state_machine_as_test

from django_belay.testing.postgres import PostgresServer
from soak.database import fresh_database
from tests.behaviour.backends import ComparisonFactory, comparison_factory
from tests.behaviour.histories import make_state_machine
from tests.behaviour.storage.backend_equivalence_helpers import SETTINGS

pytestmark = pytest.mark.merge


@pytest.fixture
def factory(postgres_server: PostgresServer, tmp_path: Path) -> Iterator[ComparisonFactory]:
    with (
        fresh_database(postgres_server, "belay_same_outcomes") as database,
        comparison_factory(database.parameters, tmp_path / "journals") as factory,
    ):
        yield factory


def test_backends_produce_identical_results(factory: ComparisonFactory) -> None:
    run_state_machine_as_test(make_state_machine(factory.make, factory.close), settings=SETTINGS)  # type: ignore[no-untyped-call]
    assert factory.count >= SETTINGS.max_examples
