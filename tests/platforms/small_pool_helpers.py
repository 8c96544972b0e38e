"""Helpers that ``test_small_pool.py`` shares with other test modules."""

from __future__ import annotations

from typing import Any

from tests.integration.workers import eventually
from tests.platforms.scenario import Scenario


def query(scenario: Scenario, text: str, *params: Any) -> list[tuple[Any, ...]]:
    with scenario.connect() as connection:
        return connection.execute(text.encode(), params or None).fetchall()


def assert_first_attempts_succeed(scenario: Scenario) -> None:
    jobs = "SELECT DISTINCT state, attempt, errors FROM belay_jobs WHERE kind LIKE 'Platforms.%'"
    eventually(
        lambda: all(state == "succeeded" for state, _, _ in query(scenario, jobs)),
        what=lambda: [query(scenario, jobs), *(worker.log[-3000:] for worker in scenario.workers)],
    )
    assert query(scenario, jobs) == [("succeeded", 1, [])]
