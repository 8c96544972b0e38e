"""Transactions that take the same advisory locks as ours, in the order of the Elixir SDK or of 2.0, don't deadlock.

The other transaction takes its first lock, waits until ours is blocked, and then takes the rest without waiting.
If ours held one of those, the two would have deadlocked.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

import psycopg
import pytest

from django_belay.contract.actions import Cancel
from django_belay.records.lines import SERIAL_LINE
from django_belay.storage.base import Storage
from django_belay.storage.postgres.lines import advance
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import wait_until_blocked
from tests.behaviour.operations import ack_job, add, add_running, get_states, make_ack, make_awaiting

Connection = psycopg.Connection[Any]
Race = Callable[[list[str], Callable[[], object]], None]

LOCK = "SELECT pg_advisory_xact_lock(hashtext(%s))"
# Before, among and after "job:" and "wf:". A collation would put "Zone" last and "ärger" first.
SCOPES = ["Zone", "gate", "job", "job-1", "jobs", "order:7", "wf:a", "zone", "ärger", "😀"]

pytestmark = pytest.mark.usefixtures("long_lock_timeouts")


def by_name(scopes: Iterable[str]) -> list[str]:
    """Return the locks of a parking job in the order of Elixir Belay 2.0."""
    return [f"belay_sig:{scope}" for scope in sorted(scopes, key=str.encode)]


def by_hash(connection: Connection, locks: Iterable[str]) -> list[str]:
    """Return locks of one class in the order of 2.0."""
    query = "SELECT name FROM unnest(%s::text[]) AS name ORDER BY hashtext(name)"
    return [name for (name,) in connection.execute(query, (list(locks),))]


@pytest.fixture
def race(connection: Connection, behaviour_params: dict[str, str]) -> Iterator[Race]:
    with psycopg.connect(**behaviour_params, autocommit=True) as observer:

        def run(locks: list[str], operation: Callable[[], object]) -> None:
            thread = threading.Thread(target=operation)
            with connection.transaction():
                connection.execute(LOCK, (locks[0],))
                thread.start()
                wait_until_blocked(observer, thread)
                query = "SELECT pg_try_advisory_xact_lock(hashtext(%s))"
                ours = [lock for lock in locks if connection.execute(query, (lock,)).fetchone() != (True,)]
            thread.join()
            assert ours == []

        yield run


@pytest.mark.parametrize("first", [0, 1])
def test_park_and_elixir(store: Storage, clock: SimClock, race: Race, first: int) -> None:
    for scope in SCOPES:
        [job] = add_running(store, clock, workflow_id=f"w-{scope}", wf_name="a")
        locks = by_name([scope, f"job:{job.id}", f"wf:{job.workflow_id}"])
        race(locks[first:], lambda: ack_job(store, clock, job, make_awaiting(job, scope=scope)))  # noqa: B023
        assert get_states(store, [job.id]) == ["awaiting"]


@pytest.mark.parametrize("first", range(0, len(SCOPES), 3))
def test_group_of_parks_and_elixir(store: Storage, clock: SimClock, race: Race, first: int) -> None:
    jobs = add_running(store, clock, len(SCOPES))
    acks = [make_ack(job, make_awaiting(job, scope=scope)) for job, scope in zip(jobs, SCOPES, strict=True)]
    locks = by_name([*SCOPES, f"job:{jobs[0].id}"])
    race(locks[first:], lambda: store.ack_group(acks, now=clock.now()))
    assert set(get_states(store, [job.id for job in jobs])) == {"awaiting"}


@pytest.mark.parametrize("first", [0, 3, 6])
@pytest.mark.parametrize("operation", ["cancel", "ack and park"])
def test_parents_and_2_0(
    store: Storage, clock: SimClock, connection: Connection, race: Race, operation: str, first: int
) -> None:
    """A site that runs 2.0 locks the scopes of the parents of the jobs that it cancels."""
    parents = range(995, 1003)
    jobs = [job for parent in parents for job in add_running(store, clock, parent_id=parent)]
    [parking] = add_running(store, clock)
    acks = [*map(make_ack, jobs), make_ack(parking, make_awaiting(parking, scope="gate"))]
    ids = [job_id for parent in parents for job_id in add(store, clock, parent_id=parent)]
    calls: dict[str, Callable[[], object]] = {
        "cancel": lambda: store.control(Cancel(reason="enough"), ids, now=clock.now()),
        "ack and park": lambda: store.ack_group(acks, now=clock.now()),
    }
    race(by_hash(connection, (f"belay_sig:job:{parent}" for parent in parents))[first:], calls[operation])


@pytest.mark.parametrize("first", [0, 3, 6])
def test_workflows_and_2_0(
    store: Storage, clock: SimClock, connection: Connection, race: Race, first: int
) -> None:
    ids = [add(store, clock, workflow_id=name, wf_name="a", parent_id=777)[0] for name in "abcdefgh"]
    locks = [*by_hash(connection, (f"belay_wf:{name}" for name in "abcdefgh")), "belay_sig:job:777"]
    race(locks[first:], lambda: store.control(Cancel(reason="enough"), ids, now=clock.now()))
    assert set(get_states(store, ids)) == {"cancelled"}


@pytest.mark.parametrize("first", [0, 3, 6])
def test_serial_lines_and_2_0(
    store: Any,
    clock: SimClock,
    connection: Connection,
    race: Race,
    monkeypatch: pytest.MonkeyPatch,
    first: int,
) -> None:
    monkeypatch.setattr("django_belay.storage.postgres.lines.MAX_WAIT_MS", 60_000)
    keys = [f"{number:02x}" for number in range(8)]
    locks = by_hash(connection, (f"belay_x_debounce:{key}" for key in keys))
    lines = [SERIAL_LINE + key for key in keys]
    race(locks[first:], lambda: advance(store.session, lines, poke=None, now=clock.now()))


@pytest.mark.release  # PostgreSQL takes a second to detect the deadlock.
def test_park_survives_the_order_of_an_unfreeze_by_2_0(
    store: Storage, clock: SimClock, connection: Connection, behaviour_params: dict[str, str]
) -> None:
    """2.0 locks the scopes of a frozen job's wait by hash, which can be the opposite order. The loser tries again."""
    [job] = add_running(store, clock, workflow_id="w", wf_name="a")
    first, _, last = by_name(["gate", f"job:{job.id}", "wf:w"])
    thread = threading.Thread(target=lambda: ack_job(store, clock, job, make_awaiting(job, scope="gate")))
    with (
        psycopg.connect(**behaviour_params, autocommit=True) as observer,
        suppress(psycopg.errors.DeadlockDetected),  # Ours has waited longer, so it is normally the loser.
        connection.transaction(),
    ):
        connection.execute(LOCK, (last,))
        thread.start()
        wait_until_blocked(observer, thread)
        connection.execute(LOCK, (first,))
    thread.join()
    assert get_states(store, [job.id]) == ["awaiting"]
