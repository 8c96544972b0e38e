"""Statements depend on neither the order nor the number of a table's columns (§1)."""

from __future__ import annotations

import re
from importlib.resources import files
from pathlib import Path

import psycopg
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from django_belay.testing.postgres import PostgresServer
from soak.database import fresh_database
from tests.behaviour.backends import comparison_factory
from tests.behaviour.histories import make_state_machine
from tests.behaviour.storage.backend_equivalence_helpers import SETTINGS


def create_reordered_tables(connection: psycopg.Connection) -> None:
    """Create each wire table with an unknown column, followed by its own columns in reverse order."""
    directory = files("django_belay.storage.postgres").joinpath("schema", "wire")
    script = "".join(directory.joinpath(name).read_text() for name in ("0001_jobs.sql", "0002_runtime.sql"))
    tables = re.findall(r"(CREATE TABLE [\w ]+) \(\n(.*?)\n\);", script, re.DOTALL)
    assert len(tables) == 7
    for create, body in tables:
        columns = ", ".join(["future_column point", *reversed(body.split(",\n"))])
        connection.execute(f"{create} ({columns})".encode())


def test_reordered_and_unknown_columns_change_no_result(
    postgres_server: PostgresServer, tmp_path: Path
) -> None:
    """Run random operations, and compare their results with those of the journal backend."""
    with fresh_database(postgres_server, "belay_column_order") as database:
        with psycopg.connect(database.dsn, autocommit=True) as connection:
            create_reordered_tables(connection)
        with comparison_factory(database.parameters, tmp_path / "journals", recovering=False) as factory:
            machine = make_state_machine(factory.make, factory.close)
            run_state_machine_as_test(
                machine, settings=settings(SETTINGS, max_examples=15, phases=[Phase.generate])
            )
            assert factory.count >= 15
