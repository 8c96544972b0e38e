"""Batching the step, status and signal requests of many threads into shared statements."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from django_belay.exceptions import JobNotFound, StorageError, Unavailable
from django_belay.storage.base import NewStep
from django_belay.storage.postgres import coalescing
from django_belay.storage.postgres.pins import Pin
from django_belay.storage.postgres.steps import StepWrite, create_step_writer
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import add

THREADS = 30
STEPS = 12


@pytest.fixture
def coalescing_store(make_postgres_store: Callable[..., PostgresStore]) -> PostgresStore:
    plain = make_postgres_store(size=THREADS)
    return PostgresStore(plain.session, coalesce=True)


@pytest.fixture
def statements(coalescing_store: PostgresStore, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """The number of times each statement was run."""
    sent: Counter[str] = Counter()
    run = coalescing_store.session.run

    def count(name: str, params: Any = None) -> Any:
        sent[name] += 1
        return run(name, params)

    monkeypatch.setattr(coalescing_store.session, "run", count)
    return sent


def run_in_threads(work: Callable[[int], None], count: int = THREADS) -> list[BaseException]:
    """Run ``work`` in ``count`` threads at once and return the exceptions that they raised."""
    barrier = threading.Barrier(count)
    errors: list[BaseException] = []

    def run(number: int) -> None:
        barrier.wait(20)
        try:
            work(number)
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
    return errors


@pytest.mark.parametrize("paid_every", [1, 2, THREADS + 1])
def test_steps_are_batched_and_recorded_in_order(
    coalescing_store: PostgresStore, clock: SimClock, statements: Counter[str], paid_every: int
) -> None:
    ids = add(coalescing_store, clock, THREADS)

    def work(number: int) -> None:
        cost = 0 if (number + 1) % paid_every else number + 1
        for step in range(STEPS):
            assert coalescing_store.get_run_status(ids[number]).spent_tokens == cost * step
            new = NewStep(name=f"s{step}", value=str(number).encode(), usd_micros=2 * cost, tokens=cost)
            written = coalescing_store.put_step(ids[number], new, now=clock.now())
            assert (written.inserted, written.value) == (True, str(number).encode())
            assert written.status.spent_usd_micros == 2 * cost * (step + 1)

    assert run_in_threads(work) == []
    for number, job_id in enumerate(ids):
        steps = coalescing_store.get_steps(job_id)
        assert [(step.seq, step.name, step.value) for step in steps] == [
            (n + 1, f"s{n}", str(number).encode()) for n in range(STEPS)
        ]
    assert 0 < statements["put_steps"] < THREADS * STEPS


def test_batch_with_lost_response_does_not_charge_twice(
    coalescing_store: PostgresStore, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    [job_id] = add(coalescing_store, clock, 1)
    run = coalescing_store.session.run

    def lose_response(name: str, params: Any) -> Any:
        monkeypatch.undo()
        run(name, params)
        raise Unavailable("The connection was lost.")

    monkeypatch.setattr(coalescing_store.session, "run", lose_response)
    with pytest.raises(Unavailable):
        coalescing_store.put_step(job_id, NewStep(name="s", value=b"1", tokens=3), now=clock.now())
    assert coalescing_store.get_run_status(job_id).spent_tokens == 3


def test_batch_keeps_names_and_values_apart(coalescing_store: PostgresStore, clock: SimClock) -> None:
    values = {'"a"\\': bytes(range(256)), "null": b"", "é\n😀": b"1"}
    writes = [
        StepWrite(Pin(job_id, None), NewStep(name=name, value=values[name]), clock.now())
        for job_id, name in zip(reversed(add(coalescing_store, clock, 3)), values, strict=True)
    ]
    create_step_writer(coalescing_store.session)._run_batch(writes)
    for write in writes:
        [step] = coalescing_store.get_steps(write.pin.job_id)
        assert (step.name, step.value, step.inserted_at) == (write.step.name, write.step.value, write.now)
        again = coalescing_store.put_step(step.job_id, NewStep(name=step.name, value=b"2"), now=write.now)
        assert (again.inserted, again.value) == (False, step.value)


def test_duplicate_steps_are_recorded_once_and_costs_add_up(
    coalescing_store: PostgresStore, clock: SimClock
) -> None:
    ids = add(coalescing_store, clock, 3)

    def work(number: int) -> None:
        job_id = ids[number % 3]
        coalescing_store.put_step(job_id, NewStep(name="once", value=str(number).encode()), now=clock.now())
        coalescing_store.put_step(
            job_id, NewStep(name=f"paid{number}", value=b"0", tokens=2), now=clock.now()
        )

    assert run_in_threads(work) == []
    for job_id in ids:
        assert len([step for step in coalescing_store.get_steps(job_id) if step.name == "once"]) == 1
        assert coalescing_store.get_run_status(job_id).spent_tokens == 2 * THREADS // 3


def test_missing_job_or_invalid_step_does_not_fail_batch(
    coalescing_store: PostgresStore, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    ids = add(coalescing_store, clock, THREADS)
    connection.execute("DELETE FROM belay_jobs WHERE id = %s", [ids[0]])

    def work(number: int) -> None:
        name = "with\0nul" if number == 1 else "s"
        for step in range(5):
            coalescing_store.put_step(ids[number], NewStep(name=f"{name}{step}", value=b"1"), now=clock.now())

    errors = run_in_threads(work)
    assert {type(error) for error in errors} == {JobNotFound, StorageError}
    assert [len(coalescing_store.get_steps(job_id)) for job_id in ids[2:]] == [5] * (THREADS - 2)


@pytest.mark.parametrize(("tokens", "lock"), [(0, "UPDATE"), (1, "NO KEY UPDATE")])
def test_locked_rows_do_not_block_steps_of_other_jobs(
    coalescing_store: PostgresStore,
    clock: SimClock,
    connection: psycopg.Connection[Any],
    tokens: int,
    lock: Any,
) -> None:
    ids = add(coalescing_store, clock, THREADS)
    locked = ids[: coalescing.MAX_IN_FLIGHT + 2]
    done = threading.Semaphore(0)

    def work(number: int) -> None:
        for step in range(STEPS):
            new = NewStep(name=f"s{step}", value=b"1", tokens=tokens)
            coalescing_store.put_step(ids[number], new, now=clock.now())
        done.release()

    def work_or_unlock(number: int) -> None:
        if number < THREADS:
            work(number)
            return
        for _ in ids[len(locked) :]:
            assert done.acquire(timeout=20)
        assert not done.acquire(blocking=False)
        blocker.rollback()

    with psycopg.connect(connection.info.dsn, password=connection.info.password) as blocker:
        blocker.execute("SELECT FROM belay_jobs WHERE id = ANY(%s) FOR " + lock, [locked])
        assert run_in_threads(work_or_unlock, THREADS + 1) == []
    assert [len(coalescing_store.get_steps(job_id)) for job_id in ids] == [STEPS] * THREADS
    assert {one.spent_tokens for one in coalescing_store.get_run_statuses(ids).values()} == {tokens * STEPS}


def test_batched_signal_lookups_keep_their_scope_order(
    coalescing_store: PostgresStore, clock: SimClock, statements: Counter[str]
) -> None:
    for number in range(THREADS):
        coalescing_store.put_signal(f"own:{number}", "go", number, now=clock.now())
    coalescing_store.put_signal("shared", "go", "shared", now=clock.now())
    payloads: dict[int, Any] = {}

    def work(number: int) -> None:
        scopes = [f"own:{number}", "shared"] if number % 2 else ["shared", f"own:{number}"]
        for _ in range(5):
            signal = coalescing_store.find_signal(scopes, "go")
            assert signal is not None
            payloads[number] = signal.payload
            assert coalescing_store.find_signal(scopes, "go", newer_than=clock.now()) is None

    assert run_in_threads(work) == []
    assert payloads == {number: number if number % 2 else "shared" for number in range(THREADS)}
    assert statements["find_signals"] > 0
