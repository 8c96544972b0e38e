"""The storage's statements don't abort unrelated transactions at a strict isolation level."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from threading import Barrier

import pytest
from django.contrib.auth.models import Group
from django.db import OperationalError, connection, connections, transaction

from django_belay import Unique, Workflow, client, db, job
from django_belay._api.run_signals import project_hooks
from django_belay.contract.actions import Erase
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Failed
from django_belay.db.transactions import call_in_thread
from django_belay.exceptions import InvalidWorkflow
from django_belay.models import Job, Signal
from django_belay.records.kept_keys import describe_kept_key, get_kept_name
from django_belay.storage.base import Ack
from django_belay.testing import drain, override_belay
from django_belay.testing.clock import SimClock
from tests.behaviour.workbench import Workbench
from tests.integration.manual_worker import claim

pytestmark = [pytest.mark.release, pytest.mark.postgres, pytest.mark.django_db(transaction=True)]
LEVELS = ["REPEATABLE READ", "SERIALIZABLE"]


@job
def plain(number: int) -> None: ...


@job(unique=lambda number: f"key-{number}")
def keyed(number: int) -> None: ...


@job(unique=True, aliases=["isolation.former_name"])
def renamed(number: int) -> None: ...


def capture() -> dict[str, str]:
    return {"tenant": "acme"}


def forever(number: int):
    return plain.using(unique=Unique(f"forever-{number}", scope="always")).enqueue(number)


def build_workflow(number: int) -> Workflow:
    workflow = Workflow()
    workflow.add("first", keyed, number)
    return workflow


@contextmanager
def atomic_at(level: str) -> Iterator[None]:
    with transaction.atomic():
        connection.cursor().execute(f"SET TRANSACTION ISOLATION LEVEL {level}; SELECT 1")
        yield


def overlap(level: str, call: Callable[[int], object]) -> None:
    """Make two calls in each of two transactions, which commit only after all of them."""
    barrier = Barrier(2, timeout=20)

    def run(number: int) -> None:
        try:
            with atomic_at(level):
                for offset in (0, 2):
                    barrier.wait()
                    call(number + offset)
                barrier.wait()
        except BaseException:
            barrier.abort()
            raise
        finally:
            connections.close_all()

    with ThreadPoolExecutor(2) as threads:
        assert [future.exception() for future in [threads.submit(run, n) for n in (0, 1)]] == [None, None]


CALLS: dict[str, Callable[[int], object]] = {
    "plain": plain.enqueue,
    "unique": keyed.enqueue,
    "always": forever,
    "window": lambda n: plain.using(unique=Unique(f"w{n}", within=timedelta(days=1))).enqueue(n),
    "alias": renamed.enqueue,
    "many": lambda n: keyed.enqueue_many([{"number": n}]),
    "serial": lambda n: plain.using(serial=f"line-{n}").enqueue(n),
    "debounce": lambda n: plain.using(debounce=60).enqueue(n),
    "workflow": lambda n: build_workflow(n).enqueue(),
}


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("call", CALLS)
def test_unrelated_enqueues_commit(level: str, call: str) -> None:
    overlap(level, CALLS[call])
    assert Job.objects.count() == 4
    assert not Signal.objects.filter(scope="$kept_key").exists()


def test_keys_with_an_identity_commit() -> None:
    with override_belay(META=[f"{__name__}.capture"], IDENTITY_META=["tenant"]):
        overlap("SERIALIZABLE", keyed.enqueue)
    assert Job.objects.count() == 4


@pytest.mark.parametrize("level", LEVELS)
def test_unrelated_signals_and_messages_commit(level: str) -> None:
    handles = [plain.enqueue(number) for number in range(2)]

    def call(number: int) -> None:
        handles[number % 2].signal("go", number)
        handles[number % 2].send(number)

    overlap(level, call)
    handles[0].send("last")
    inbox = Signal.objects.filter(scope="$inbox").order_by("name")
    assert [one.payload["payload"] for one in inbox if one.payload["to"] == handles[0].id] == [0, 2, "last"]


def test_messages_keep_their_order_with_the_large_ids_of_an_imported_journal() -> None:
    handle, sequence = plain.enqueue(0), "pg_get_serial_sequence('belay_jobs', 'id')"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT setval({sequence}, 910000000000000)")
        try:
            with atomic_at("SERIALIZABLE"):
                handle.send("first")
                handle.send("second")
        finally:
            cursor.execute(f"SELECT setval({sequence}, %s)", [handle.id])
    handle.send("last")
    inbox = Signal.objects.filter(scope="$inbox").order_by("name")
    assert [one.payload["payload"] for one in inbox] == ["first", "second", "last"]


def test_duplicates_are_found() -> None:
    holder = keyed.enqueue(1)
    kept = describe_kept_key(str(get_kept_name("forever-1", "always")), 777, plain.kind, "succeeded")
    connection.cursor().execute(
        "INSERT INTO belay_signals (scope, name, payload) VALUES (%s, %s, jsonb_build_object("
        "'id', 777, 'kind', %s::text, 'state', 'succeeded'))",
        [kept["scope"], kept["name"], plain.kind],
    )
    with atomic_at("SERIALIZABLE"):
        call_in_thread(claim).result()  # The holder changes after the snapshot.
        keyed.enqueue_many([{"number": 1}, {"number": 2}])
        assert (keyed.enqueue(1).id, keyed.enqueue(2).duplicate, forever(1).id) == (holder.id, True, 777)
    assert Job.objects.count() == 2


def test_former_key_is_found() -> None:
    with override_belay(META=[f"{__name__}.capture"], IDENTITY_META=[]):
        holder = keyed.enqueue(1)
    with override_belay(META=[f"{__name__}.capture"], IDENTITY_META=["tenant"]), atomic_at("SERIALIZABLE"):
        assert keyed.enqueue(1).id == holder.id


def test_workflow_is_not_enqueued_twice() -> None:
    workflow = Workflow()
    workflow.add("first", plain, 1)
    with atomic_at("SERIALIZABLE"):
        workflow.enqueue()
        with pytest.raises(InvalidWorkflow):
            workflow.enqueue()
    assert Job.objects.count() == 1


def test_serializable_default_needs_no_transaction() -> None:
    connection.cursor().execute("SET default_transaction_isolation = serializable")
    try:
        assert (forever(1).id, renamed.enqueue(1).id) == (forever(1).id, renamed.enqueue(1).id)
        build_workflow(1).enqueue()
    finally:
        connection.close()
    assert Job.objects.count() == 3


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("call", [keyed.enqueue, forever, lambda n: client.signal("scope", "go", n)])
def test_real_conflict_is_an_operational_error(level: str, call: Callable[[int], object]) -> None:
    with pytest.raises(OperationalError) as caught, atomic_at(level):  # noqa: PT012
        call_in_thread(lambda: call(1)).result()
        call(1)
    assert caught.value.__cause__.sqlstate == "40001"


@pytest.fixture
def bench() -> Iterator[Workbench]:
    storage = db.storage_for_worker(pool_size=3)
    bench = Workbench(storage, SimClock(), backoff=[0])
    bench.hook(watch_transactions=project_hooks().watch_transactions)
    yield bench
    storage.close()


@job
def book(ctx) -> list[str]:
    with atomic_at("SERIALIZABLE"):
        for name in "cba":
            ctx.step(name, lambda name=name: Group.objects.create(name=name).name)
            ctx.step(f"read {name}", str)
        plain.enqueue(1)
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT relation::regclass::text FROM pg_locks WHERE mode = 'SIReadLock' AND pid = pg_backend_pid()"
            )
            return [name for (name,) in cursor if name.startswith("belay")]


def test_steps_read_nothing_in_the_transaction_and_keep_their_order() -> None:
    handle = book.enqueue()
    drain()
    assert handle.result() == []
    assert [step.name for step in handle.steps() if step.name[0] != "$"] == [
        "c", "read c", "b", "read b", "a", "read a"
    ]  # fmt: skip


@pytest.mark.parametrize("level", LEVELS)
def test_step_that_commits_after_its_job_was_erased_is_dropped(bench: Workbench, level: str) -> None:
    def run(ctx) -> None:
        with atomic_at(level):
            ctx.step("late", lambda: Group.objects.create(name="Jane Doe").name)
            now = bench.clock.now()
            bench.storage.ack(
                Ack(lease=Lease.from_job(ctx.job), outcome=Failed(error={"error": "late"})), now=now
            )
            assert bench.storage.control(Erase(), [ctx.id], now=now)[0].done

    row = bench.run_once(run)
    assert Group.objects.exists()
    assert bench.storage.find_step(row.id, "late") is None
