"""Run concurrent operations on PostgreSQL in every possible statement order (§7, §8).

Each result must match some serial order of the operations. The journal backend, which always runs operations
serially, provides the expected results. ``tests/model`` checks the same protocols on an abstract model.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

import psycopg
import pytest

from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.postgres import acks, leases
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour import scenarios
from tests.behaviour.interleaving import DEADLOCK, Choose, Interleaver, every_order
from tests.behaviour.scenarios import LONG_SCENARIOS, SCENARIOS, MakeScenario

pytestmark = pytest.mark.usefixtures("long_lock_timeouts")

LOCKS = ("lock_advisory", "lock_scope", "lock_queue", "lock_with_steps")


@dataclass(frozen=True, slots=True, kw_only=True)
class ScenarioRunner:
    """Runs scenarios interleaved on PostgreSQL and serially on the journal."""

    store: PostgresStore
    journal: JournalStore
    connection: psycopg.Connection[Any]
    clock: SimClock

    def run_interleaved(
        self, make: MakeScenario, *, skip: Collection[str] = ()
    ) -> Iterator[tuple[object, list[str]]]:
        """Return a (result, trace) pair for every statement order."""
        interleaver = Interleaver(self.store, self.connection, skip)

        def run(choose: Choose) -> tuple[object, list[str]]:
            scenario = make(self.store, self.clock)
            interleaver.run(scenario.scripts, choose)
            return scenario.get_result(self.store), interleaver.trace

        return every_order(run)

    def run_serially(self, make: MakeScenario) -> set[object]:
        """Return the results of all serial orders of the operations."""

        def run(choose: Choose) -> object:
            scenario = make(self.journal, self.clock)
            pending = [list(operations) for operations in scenario.scripts.values()]
            while pending := [operations for operations in pending if operations]:
                pending[choose(len(pending))].pop(0)(self.journal)
            return scenario.get_result(self.journal)

        return set(every_order(run))


@pytest.fixture
def runner(
    postgres_store: PostgresStore,
    journal_store: JournalStore,
    connection: psycopg.Connection[Any],
    clock: SimClock,
) -> ScenarioRunner:
    return ScenarioRunner(store=postgres_store, journal=journal_store, connection=connection, clock=clock)


@pytest.mark.release
@pytest.mark.parametrize("make", LONG_SCENARIOS, ids=lambda make: make.__name__)
def test_random_interleavings_are_serializable(runner: ScenarioRunner, make: MakeScenario) -> None:
    allowed, interleaver = runner.run_serially(make), Interleaver(runner.store, runner.connection, ())
    for seed in range(60):
        scenario = make(runner.store, runner.clock)
        interleaver.run(scenario.scripts, random.Random(seed).randrange)
        assert scenario.get_result(runner.store) in allowed, "\n".join(interleaver.trace)
        assert DEADLOCK not in interleaver.trace, "\n".join(interleaver.trace)


@pytest.mark.first_case
@pytest.mark.parametrize("make", SCENARIOS, ids=lambda make: make.__name__)
def test_every_interleaving_is_serializable(runner: ScenarioRunner, make: MakeScenario) -> None:
    allowed = runner.run_serially(make)
    orders = 0
    for result, order in runner.run_interleaved(make):
        assert result in allowed, "\n".join(order)
        assert DEADLOCK not in order, "\n".join(order)
        orders += 1
    assert orders > 5


@pytest.mark.first_case
@pytest.mark.parametrize(
    "make",
    [
        scenarios.signal_to_other_scope,
        scenarios.signal_to_frozen_job,
        scenarios.signal_to_one_of_several,
        scenarios.signal_to_one_of_many,
        scenarios.last_deps,
        scenarios.crossed_groups,
        scenarios.last_child,
        scenarios.last_slot,
        scenarios.signal_while_continuing,
        scenarios.retry_while_compensating,
    ],
    ids=lambda make: make.__name__,
)
def test_missing_lock_is_detected(runner: ScenarioRunner, make: MakeScenario) -> None:
    assert find_anomaly(runner, make, skip=LOCKS)


@pytest.mark.parametrize(
    ("module", "check"), [(acks, "holds_lease"), (leases, "_is_still_expired")], ids=["ack", "reclaim"]
)
def test_missing_lease_check_is_detected(
    runner: ScenarioRunner, monkeypatch: pytest.MonkeyPatch, module: Any, check: str
) -> None:
    monkeypatch.setattr(module, check, lambda *_: True)
    assert find_anomaly(runner, scenarios.late_child_ack)


def find_anomaly(runner: ScenarioRunner, make: MakeScenario, *, skip: Collection[str] = ()) -> list[str]:
    """Return the first statement order whose result is not serializable, or an empty list."""
    allowed = runner.run_serially(make)
    results = runner.run_interleaved(make, skip=skip)
    return next((order for result, order in results if result not in allowed), [])
