"""Recording steps and their costs (§8.2)."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

import psycopg
import pytest

from django_belay.contract.job import Lease
from django_belay.exceptions import ConfigurationError, JobNotFound, StorageError
from django_belay.storage.base import NewStep, StepWritten, Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import map_concurrently
from tests.behaviour.operations import add, add_running


def put_step(
    store: Storage, clock: SimClock, job_id: int, name: str, value: bytes = b"1", **cost: int
) -> StepWritten:
    return store.put_step(job_id, NewStep(name=name, value=value, **cost), now=clock.now())


def test_put_step_records_value_and_cost_and_returns_status(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock, budget_usd_micros=10, budget_tokens=100)

    first = put_step(store, clock, job.id, "a", b"[1]", usd_micros=6, tokens=40)
    second = put_step(store, clock, job.id, "b", b"[2]", usd_micros=6)

    assert (first.inserted, first.value, first.status.over_budget) == (True, b"[1]", False)
    assert first.status.is_held_by(Lease.from_job(job))
    assert second.status.over_budget
    assert (second.status.spent_usd_micros, second.status.spent_tokens) == (12, 40)
    assert second.status == store.get_run_status(job.id)
    steps = store.get_steps(job.id)
    assert [(step.seq, step.name, step.value) for step in steps] == [(1, "a", b"[1]"), (2, "b", b"[2]")]
    assert (steps[0].usd_micros, steps[0].tokens, steps[0].inserted_at) == (6, 40, clock.now())


def test_repeated_step_keeps_first_value_and_adds_cost(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    put_step(store, clock, job.id, "a", b'{"error":"shaped"}', usd_micros=5)

    repeated = put_step(store, clock, job.id, "a", b"2", usd_micros=5, tokens=1)

    assert (repeated.inserted, repeated.value) == (False, b'{"error":"shaped"}')
    assert (repeated.status.spent_usd_micros, repeated.status.spent_tokens) == (10, 1)
    assert len(store.get_steps(job.id)) == 1


@pytest.mark.parametrize("cost", [{"usd_micros": 2**63 - 1}, {"tokens": 2**63 - 1}])
def test_overflowing_cost_is_rejected(store: Storage, clock: SimClock, cost: dict[str, int]) -> None:
    [job] = add_running(store, clock)
    before = put_step(store, clock, job.id, "a", **cost).status
    with pytest.raises(StorageError):
        put_step(store, clock, job.id, "b", **cost)
    assert store.get_run_status(job.id) == before
    assert [step.name for step in store.get_steps(job.id)] == ["a"]


def test_null_step_value_from_other_sdk_is_returned(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    [job] = add_running(store, clock)
    connection.execute("INSERT INTO belay_steps (job_id, seq, name) VALUES (%s, 7, 'a')", (job.id,))
    repeated = put_step(store, clock, job.id, "a")
    assert (repeated.inserted, repeated.value) == (False, None)
    put_step(store, clock, job.id, "b")
    step = store.find_step(job.id, "b")
    assert step is not None
    assert step.seq == 8


def test_step_for_missing_job_is_rejected(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    with pytest.raises(JobNotFound):
        put_step(store, clock, 4711, "a", usd_micros=5)
    with pytest.raises(JobNotFound):
        store.get_run_status(4711)
    assert connection.execute("SELECT count(*) FROM belay_steps").fetchone() == (0,)
    assert store.find_step(4711, "a") is None


def test_lease_renewal_does_not_block_step_without_cost(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    [job] = add_running(store, clock)
    with connection.transaction():
        connection.execute("UPDATE belay_jobs SET lease_until = lease_until WHERE id = %s", (job.id,))
        assert put_step(store, clock, job.id, "a").inserted


def test_concurrent_writes_of_step_return_same_value(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    stores = [make_postgres_store(size=1) for _ in range(4)]
    [job_id] = add(stores[0], clock)

    def record(name: str, store: Storage, value: int) -> StepWritten:
        return put_step(store, clock, job_id, name, b"%d" % value, usd_micros=1)

    for number in range(25):
        results = map_concurrently(partial(record, f"s{number}"), stores, range(len(stores)))
        assert [result.inserted for result in results].count(True) == 1
        assert len({result.value for result in results}) == 1
    assert stores[0].get_run_status(job_id).spent_usd_micros == 100


def test_atomic_step_requires_django_connection(store: Storage) -> None:
    with pytest.raises(ConfigurationError):
        store.atomic_step()


def test_get_short_histories_omits_long_or_large_histories(store: Storage, clock: SimClock) -> None:
    empty, short, many, large = add(store, clock, 4)
    for n in range(16):
        put_step(store, clock, short, f"s{n:02}", b"%d" % n)
        put_step(store, clock, many, f"s{n:02}")
    put_step(store, clock, many, "one more")
    put_step(store, clock, large, "large", b"1" * 4097)
    histories = store.get_short_histories([empty, short, many, large])
    assert histories == {empty: [], short: store.get_steps(short)}
    assert [step.name for step in histories[short]] == [f"s{n:02}" for n in range(16)]


def check_outlines(store: Storage, clock: SimClock) -> None:
    empty, job_id = add(store, clock, 2)
    for name in ("own", "$reserved", "last"):
        put_step(store, clock, job_id, name)
    histories = store.get_outlines([empty, job_id, 999])
    assert {pk: [(step.name, step.value) for step in steps] for pk, steps in histories.items()} == {
        empty: [],
        job_id: [("own", None), ("$reserved", b"1"), ("last", None)],
        999: [],
    }


def test_get_outlines_has_only_reserved_values(store: Storage, clock: SimClock) -> None:
    check_outlines(store, clock)


@pytest.mark.usefixtures("one_owner")
def test_long_history_is_numbered_consecutively(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    for number in range(40):
        store.put_step(job.id, NewStep(name=str(number), value=b"1"), now=clock.now())
    assert [step.seq for step in store.get_steps(job.id)] == list(range(1, 41))


def test_put_step_accepts_a_subclass_of_datetime(store: Storage, clock: SimClock) -> None:
    class FrozenDatetime(datetime):
        pass

    [job] = add_running(store, clock)
    store.put_step(job.id, NewStep(name="a", value=b"1"), now=FrozenDatetime(2040, 1, 1, tzinfo=UTC))
    assert [step.name for step in store.get_steps(job.id)] == ["a"]
