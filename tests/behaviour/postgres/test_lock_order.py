"""Concurrent operations take their locks in the same order and never deadlock.

The storage backend retries after a deadlock, which would hide it. The ``race`` fixture therefore asserts that
no transaction was retried and that the server's deadlock counter did not change.
"""

# ruff: noqa: B008 - default arguments are shuffled once, before the threads start
from __future__ import annotations

import operator
import random
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any
from unittest import mock

import psycopg
import pytest

from django_belay.contract.actions import Cancel, Erase, Retry
from django_belay.contract.admission import Limits
from django_belay.contract.job import Job, Lease, NewJob
from django_belay.contract.outcome import Failed, Outcome, Snoozed, Succeeded
from django_belay.exceptions import Contended, JobNotFound, Unavailable
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import Ack, AckGroupError, ClaimRound, Demand, NewStep, Storage
from django_belay.storage.postgres import control, locks
from django_belay.storage.postgres.claims import lock_queue
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.session import Transaction, atomically
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import map_concurrently, wait_until_blocked
from tests.behaviour.operations import (
    LEASE_TTL,
    ack_job,
    add,
    add_running,
    claim,
    claim_one,
    claim_under_limits,
    get_states,
    make_ack,
    make_awaiting,
)
from tests.behaviour.supervised import eventually

pytestmark = pytest.mark.usefixtures("long_lock_timeouts")

Operation = Callable[[Storage], object]
Race = Callable[..., None]

ROUNDS = 12
# Mostly terminal outcomes, because those also lock workflows and parents.
OUTCOMES: Sequence[Outcome] = (Succeeded(), Failed(error={}), Succeeded(), Snoozed(until=SimClock().now()))


@pytest.fixture
def race(
    make_postgres_store: Callable[..., PostgresStore],
    connection: psycopg.Connection[Any],
    retry_delays: list[float],
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Race]:
    """A function that runs operations concurrently, each on its own store."""
    stores = [make_postgres_store(size=1) for _ in range(4)]
    before = count_deadlocks(connection)
    # A retry starts over on purpose if its job is erased before it can be locked.
    restart = mock.Mock(wraps=Contended)
    monkeypatch.setattr(control, "Contended", restart)

    def run(*operations: Operation) -> None:
        map_concurrently(operator.call, operations, stores[: len(operations)])
        assert len(retry_delays) == sum("was erased" in call.args[0] for call in restart.call_args_list)

    yield run
    for store in stores:
        store.close()  # A PostgreSQL session flushes its statistics when it exits.
    assert count_deadlocks(connection) == before


def count_deadlocks(connection: psycopg.Connection[Any]) -> int:
    row = connection.execute(
        "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()"
    ).fetchone()
    assert row is not None
    return int(row[0])


@pytest.fixture
def shuffle() -> Callable[[Sequence[Any]], list[Any]]:
    rng = random.Random(19)
    return lambda items: rng.sample(list(items), len(items))


def ack_in_groups(
    store: Storage, clock: SimClock, jobs: Sequence[Job], outcome: Callable[[Job], Outcome]
) -> None:
    for start in range(0, len(jobs), 7):
        send_all(store, clock, [make_ack(job, outcome(job)) for job in jobs[start : start + 7]])


def send_all(store: Storage, clock: SimClock, acks: Sequence[Ack]) -> None:
    """Write the acks, resending those whose rows are locked, as a worker does."""
    while acks:
        failures: Mapping[int, Exception] = {}
        try:
            store.ack_group(acks, now=clock.now())
        except AckGroupError as error:
            failures = error.failures
        assert all(isinstance(failure, Contended) for failure in failures.values()), failures
        acks = [acks[index] for index in failures]


def mixed_outcome(job: Job) -> Outcome:
    return OUTCOMES[job.id % len(OUTCOMES)]


def test_cancel_and_settlement_do_not_deadlock(
    race: Race, store: Storage, clock: SimClock, shuffle: Any
) -> None:
    """Both workflows contain children of both parents, so their locks overlap."""
    for number in range(ROUNDS):
        add(store, clock, 2, queue="parents")
        parents = [park_parent(store, clock, job) for job in claim(store, clock, queue="parents")]
        names = [f"a{n}" for n in range(6)]
        new = [
            NewJob(kind="k", workflow_id=f"{number}-{w}", wf_name=name, parent_id=parents[n % 2])
            for w in range(2)
            for n, name in enumerate(names)
        ]
        held = [
            NewJob(
                kind="k", workflow_id=f"{number}-{w}", wf_name=f"b{n}", wf_deps=tuple(names[n : n + 3]),
                state="held", parent_id=parents[(n + w) % 2],
            )
            for w in range(2)
            for n in range(4)
        ]  # fmt: skip
        inserted = [result.job_id for result in store.insert_jobs([*held, *new], now=clock.now())]
        jobs = shuffle(claim(store, clock))
        targets = shuffle(inserted)
        race(
            lambda store, jobs=jobs: ack_in_groups(store, clock, jobs[:6], mixed_outcome),
            lambda store, jobs=jobs: ack_in_groups(store, clock, jobs[6:], mixed_outcome),
            lambda store, targets=targets: cancel_all(store, clock, targets[:8]),
            lambda store, targets=targets: cancel_all(store, clock, targets[8:]),
        )
        drain_queues(store, clock)


def test_groups_that_span_workflows_and_parents_do_not_deadlock(
    race: Race, store: Storage, clock: SimClock, shuffle: Any
) -> None:
    for number in range(ROUNDS):
        parents = add_running(store, clock, 5)
        workflows = [f"{number}-{n}" for n in range(8)]
        new = [
            NewJob(kind="k", workflow_id=workflow, wf_name=name, parent_id=shuffle(parents)[0].id)
            for workflow in workflows
            for name in "abcd"
        ]
        store.insert_jobs(new, now=clock.now())
        held = [
            add(store, clock, state="held", workflow_id=id_, wf_deps=tuple("abcd"))[0] for id_ in workflows
        ]
        acks = [make_ack(job) for job in claim(store, clock)]
        acks = shuffle([*acks, *(make_ack(job, make_awaiting(job, "$children")) for job in parents)])
        race(*(lambda store, acks=acks[n::4]: send_all(store, clock, acks) for n in range(4)))
        assert set(get_states(store, [*held, *{job.parent_id for job in new}])) == {"ready"}
        drain_queues(store, clock)


def park_parent(store: Storage, clock: SimClock, job: Job) -> int:
    ack_job(store, clock, job, make_awaiting(job, "$children"))
    return job.id


def cancel_all(store: Storage, clock: SimClock, ids: Sequence[int], *, tree: bool = False) -> None:
    for job_id in ids:
        store.control(Cancel(reason="enough", tree=tree), [job_id], now=clock.now())


def drain_queues(store: Storage, clock: SimClock) -> None:
    """Finish all ready jobs, so that the next round claims only its own."""
    for queue in ("default", "parents", "running"):
        while jobs := claim(store, clock, queue=queue):
            store.ack_group([make_ack(job) for job in jobs], now=clock.now())


def test_renewal_and_acks_do_not_deadlock(race: Race, store: Storage, clock: SimClock, shuffle: Any) -> None:
    for _ in range(ROUNDS):
        jobs = add_running(store, clock, 80)
        leases = shuffle([Lease.from_job(job) for job in jobs])

        def renew(store: Storage, leases: Any = leases) -> None:
            for _ in range(10):
                store.renew_leases(leases, until=clock.now() + LEASE_TTL)

        race(
            renew,
            lambda store, jobs=shuffle(jobs): ack_in_groups(store, clock, jobs[:50], lambda _: Succeeded()),
            lambda store, jobs=shuffle(jobs): ack_in_groups(store, clock, jobs[:50], mixed_outcome),
            lambda store, jobs=shuffle(jobs): ack_in_groups(store, clock, jobs, make_awaiting),
        )
        drain_queues(store, clock)


def test_tree_cancel_and_child_acks_do_not_deadlock(
    race: Race, store: Storage, clock: SimClock, shuffle: Any
) -> None:
    for _ in range(ROUNDS):
        root = park_parent(store, clock, add_running(store, clock)[0])
        children = add_running(store, clock, 10, parent_id=root)
        grandchildren = [add_running(store, clock, parent_id=child.id)[0] for child in children]
        for child in children[:5]:
            park_parent(store, clock, child)
        jobs = shuffle([*children[5:], *grandchildren])
        race(
            lambda store, root=root: cancel_all(store, clock, [root], tree=True),
            lambda store, ids=shuffle([child.id for child in children]): cancel_all(
                store, clock, ids, tree=True
            ),
            lambda store, jobs=jobs: ack_in_groups(store, clock, jobs[:8], mixed_outcome),
            lambda store, jobs=jobs: ack_in_groups(store, clock, jobs[8:], mixed_outcome),
        )
        clock.advance(LEASE_TTL)
        store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))
        drain_queues(store, clock)


def test_reclaim_and_late_acks_do_not_deadlock(
    race: Race, store: Storage, clock: SimClock, shuffle: Any
) -> None:
    for number in range(ROUNDS):
        parent = park_parent(store, clock, add_running(store, clock)[0])
        jobs = [
            *add_running(store, clock, 20),
            *add_running(store, clock, 10, parent_id=parent, max_attempts=1),
            *add_running(store, clock, 10, workflow_id=f"w{number}", wf_name="a", max_attempts=1),
        ]
        add(store, clock, 3, state="held", workflow_id=f"w{number}", wf_name="b", wf_deps=("a",))
        clock.advance(LEASE_TTL)

        def reclaim(store: Storage) -> None:
            for _ in range(4):
                store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0), limit=15)

        race(
            reclaim,
            reclaim,
            lambda store, jobs=shuffle(jobs): ack_in_groups(store, clock, jobs, mixed_outcome),
            lambda store, jobs=shuffle(jobs): ack_in_groups(store, clock, jobs, make_awaiting),
        )
        drain_queues(store, clock)


def test_signals_and_parks_do_not_deadlock(race: Race, store: Storage, clock: SimClock, shuffle: Any) -> None:
    for number in range(ROUNDS):
        jobs = add_running(store, clock, 40, workflow_id=f"w{number}", wf_name="a")

        def signal(store: Storage, jobs: Sequence[Job], workflow: str = f"wf:w{number}") -> None:
            for job in jobs:
                store.put_signal(f"job:{job.id}", "go", 1, now=clock.now())
                if job.id % 9 == 0:
                    store.put_signal(workflow, "go", 1, now=clock.now())
                    store.wake_awaiting(workflow, "go", now=clock.now())

        def reconcile(store: Storage) -> None:
            for _ in range(3):
                store.resettle_signals(now=clock.now())
                store.resettle_workflows(now=clock.now())
                store.resettle_parents(now=clock.now())

        race(
            lambda store, jobs=shuffle(jobs): ack_in_groups(store, clock, jobs, make_awaiting),
            lambda store, jobs=shuffle(jobs): signal(store, jobs),
            lambda store, jobs=jobs[::-1]: signal(store, jobs),
            reconcile,
        )
        drain_queues(store, clock)


def test_retry_settlement_and_cancel_do_not_deadlock(
    race: Race, store: Storage, clock: SimClock, shuffle: Any
) -> None:
    for number in range(ROUNDS):
        workflow = f"w{number}"
        names = ("a", "b", "c")
        ids = [add(store, clock, workflow_id=workflow, wf_name=name)[0] for name in names]
        for n, name in enumerate(("d", "e", "f")):
            ids += add(
                store, clock, state="held", workflow_id=workflow, wf_name=name, wf_deps=names[n:],
                parent_id=ids[n],
            )  # fmt: skip
        jobs = claim(store, clock)
        ack_job(store, clock, jobs[0], Failed(error={}))

        def retry(store: Storage, ids: Sequence[int]) -> None:
            for job_id in ids:
                store.control(Retry(), [job_id], now=clock.now())

        race(
            lambda store, ids=shuffle(ids): retry(store, ids),
            lambda store, ids=shuffle(ids): retry(store, ids),
            lambda store, jobs=jobs[1:]: ack_in_groups(store, clock, jobs, mixed_outcome),
            lambda store, ids=shuffle(ids): cancel_all(store, clock, ids, tree=True),
        )
        drain_queues(store, clock)


@pytest.mark.release
def test_prune_erase_retry_and_steps_do_not_deadlock(
    race: Race, store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    for _ in range(ROUNDS):
        jobs = add_running(store, clock, 30)
        store.ack_group([make_ack(job, Failed(error={})) for job in jobs], now=clock.now())
        clock.advance(10)

        def for_each_job(operation: Callable[[int], object], jobs: Sequence[Job]) -> None:
            for job in jobs:
                try:
                    operation(job.id)
                except JobNotFound:
                    continue

        def prune(store: Storage) -> None:
            for _ in range(3):
                store.prune_jobs(RetentionPolicy({"failed": timedelta(0)}), now=clock.now(), limit=20)

        race(
            prune,
            lambda store, jobs=jobs: for_each_job(
                lambda job_id: store.control(Retry(), [job_id], now=clock.now())[0], jobs[::2]
            ),
            lambda store, jobs=jobs[::-1]: for_each_job(
                lambda job_id: store.put_step(
                    job_id, NewStep(name="s", value=b"1", tokens=1), now=clock.now()
                ),
                jobs,
            ),
            lambda store, jobs=jobs: for_each_job(
                lambda job_id: store.control(Erase(), [job_id], now=clock.now())[0], jobs
            ),
        )
        drain_queues(store, clock)
    orphans = connection.execute(
        "SELECT count(*) FROM belay_steps WHERE job_id NOT IN (SELECT id FROM belay_jobs)"
    ).fetchone()
    assert orphans == (0,)


def test_deadlock_counter_detects_deadlock(
    make_postgres_store: Callable[..., PostgresStore], connection: psycopg.Connection[Any], clock: SimClock
) -> None:
    """Check the counter that ``race`` relies on, by locking two rows in opposite orders."""
    store = make_postgres_store()
    first, second = add(store, clock, 2)
    before = count_deadlocks(connection)
    barrier = threading.Barrier(2)
    failed: list[BaseException] = []

    def lock(ids: Sequence[int]) -> None:
        with psycopg.connect(**connection.info.get_parameters(), password=connection.info.password) as other:
            other.execute("SET deadlock_timeout = '50ms'")
            try:
                for job_id in ids:
                    other.execute("SELECT 1 FROM belay_jobs WHERE id = %s FOR UPDATE", (job_id,))
                    if not failed and job_id == ids[0]:
                        barrier.wait()
            except psycopg.errors.DeadlockDetected as error:
                failed.append(error)

    map_concurrently(lock, [[first, second], [second, first]])
    assert len(failed) == 1
    eventually(lambda: count_deadlocks(connection) == before + 1)  # Statistics are updated asynchronously.
    assert claim_one(store, clock).id == first


def test_deadlock_with_external_transaction_is_retried(
    make_postgres_store: Callable[..., PostgresStore],
    behaviour_params: dict[str, str],
    connection: psycopg.Connection[Any],
    clock: SimClock,
    retry_delays: list[float],
) -> None:
    """Another program's transaction may lock rows in any order."""
    before = count_deadlocks(connection)
    session = make_postgres_store().session
    first, second = ids = add(make_postgres_store(), clock, 2)
    locked: list[Any] = []

    def lock_both() -> None:
        rows = {"ids": ids, "parents": [], "scopes": [], **timeout_params(None)}
        locked.extend(atomically(session, lambda transaction: transaction.run("lock_rows", rows)))

    with psycopg.connect(**behaviour_params) as other:
        other.execute("SET deadlock_timeout = '1min'")  # Make the store's transaction the victim.
        other.execute("SELECT 1 FROM belay_jobs WHERE id = %s FOR UPDATE", (second,))
        thread = threading.Thread(target=lock_both)
        thread.start()
        wait_until_blocked(connection, thread)
        other.execute("SELECT 1 FROM belay_jobs WHERE id = %s FOR UPDATE", (first,))
        other.commit()
    thread.join(20)
    assert retry_delays
    assert len(locked) == 2
    # Wait for the counter, so that a later test is not blamed for this deadlock.
    session.close()
    eventually(lambda: count_deadlocks(connection) > before)


def hang(hung: PostgresStore, lock: Callable[[Transaction], object], meanwhile: Callable[[], object]) -> None:
    """Take a lock with a short idle timeout, then leave the transaction idle while ``meanwhile`` runs."""
    with hung.session.transaction() as transaction:
        with mock.patch.object(locks, "MAX_IDLE_MS", 100):
            lock(transaction)
        transaction.run("read_clock")  # This sends the queued lock.
        assert meanwhile()


def test_stalled_transaction_loses_its_locks(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    """A suspended worker must not block a workflow or a queue indefinitely."""
    hung, store = make_postgres_store(), make_postgres_store()
    [member] = add_running(store, clock, workflow_id="w", wf_name="a")
    add(store, clock)
    limits = Limits(global_limit=1)

    def claim_limited() -> list[Job]:
        round_ = ClaimRound(leased_by="n:1:1", lease_until=clock.now() + LEASE_TTL)
        demand = Demand(queue="default", take=1)
        return claim_under_limits(store, round_, demand=demand, limits=limits, local_limit=1, now=clock.now())

    with pytest.raises(Unavailable):
        hang(hung, lambda t: locks.lock(t, workflows=["w"], wait_ms=1), lambda: ack_job(store, clock, member))
    with pytest.raises(Unavailable):
        hang(hung, lambda t: lock_queue(t, "default", limits, wait_ms=1), claim_limited)
    assert get_states(store, [member.id]) == ["succeeded"]
