"""The protocols of ``tests/model`` on PostgreSQL, in every order of their statements (§7, §8; rules 15, 19, 23).

What comes of any order must be what comes of whole operations one after the other. The journal says what
that is: its owner knows no other way.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

import psycopg
import pytest

from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.postgres import acks, reclaim
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour import scenarios
from tests.behaviour.interleaving import DEADLOCK, Choose, Stage, every_order
from tests.behaviour.scenarios import SCENES, MakeScene

LOCKS = ("lock_advisory", "lock_scope", "lock_queue")


@dataclass(frozen=True, slots=True, kw_only=True)
class Rehearsal:
    """Plays scenes on PostgreSQL, and asks the journal what may come of them."""

    store: PostgresStore
    journal: JournalStore
    connection: psycopg.Connection[Any]
    clock: SimClock

    def ends(self, make: MakeScene, *, without: Collection[str] = ()) -> Iterator[tuple[object, list[str]]]:
        """What comes of each order of the statements, and that order."""
        stage = Stage(self.store, self.connection, without)

        def play(choose: Choose) -> tuple[object, list[str]]:
            scene = make(self.store, self.clock)
            stage.play(scene.cast, choose)
            return scene.end(self.store), stage.lines

        return every_order(play)

    def allowed(self, make: MakeScene) -> set[object]:
        """What comes of the operations one after the other, in any order."""

        def play(choose: Choose) -> object:
            scene = make(self.journal, self.clock)
            left = [list(operations) for operations in scene.cast.values()]
            while left := [operations for operations in left if operations]:
                left[choose(len(left))].pop(0)(self.journal)
            return scene.end(self.journal)

        return set(every_order(play))


@pytest.fixture
def rehearsal(
    postgres_store: PostgresStore,
    journal_store: JournalStore,
    connection: psycopg.Connection[Any],
    clock: SimClock,
) -> Rehearsal:
    return Rehearsal(store=postgres_store, journal=journal_store, connection=connection, clock=clock)


@pytest.mark.parametrize("make", SCENES, ids=lambda make: make.__name__)
def test_whatever_the_order_of_statements_it_is_one_of_operations(
    rehearsal: Rehearsal, make: MakeScene
) -> None:
    allowed = rehearsal.allowed(make)
    orders = 0
    for found, order in rehearsal.ends(make):
        assert found in allowed, "\n".join(order)
        assert DEADLOCK not in order, "\n".join(order)
        orders += 1
    print(f"{orders} orders, {len(allowed)} ends")
    assert orders > 5


@pytest.mark.parametrize(
    "make",
    [
        scenarios.signal_elsewhere,
        scenarios.signal_to_a_frozen_job,
        scenarios.last_deps,
        scenarios.last_child,
        scenarios.last_slot,
    ],
    ids=lambda make: make.__name__,
)
def test_without_the_locks_an_order_shows_it(rehearsal: Rehearsal, make: MakeScene) -> None:
    assert odd_order(rehearsal, make, without=LOCKS)


@pytest.mark.parametrize(
    ("module", "check"), [(acks, "holds_lease"), (reclaim, "_is_still_expired")], ids=["fence", "second look"]
)
def test_without_a_check_under_the_lock_an_order_shows_it(
    rehearsal: Rehearsal, monkeypatch: pytest.MonkeyPatch, module: Any, check: str
) -> None:
    monkeypatch.setattr(module, check, lambda *_: True)
    assert odd_order(rehearsal, scenarios.late_end_of_a_child)


def odd_order(rehearsal: Rehearsal, make: MakeScene, *, without: Collection[str] = ()) -> list[str]:
    """The first order of statements of which comes what must not; empty when there is none."""
    allowed = rehearsal.allowed(make)
    odd = (order for found, order in rehearsal.ends(make, without=without) if found not in allowed)
    order = next(odd, [])
    print(*order, sep="\n")
    return order
