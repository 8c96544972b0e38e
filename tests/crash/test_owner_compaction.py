"""Background compaction while the journal owner is serving clients."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from django_belay.contract.job import JSON
from django_belay.contract.state import State
from django_belay.exceptions import JobNotFound
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import JobFilter, NewStep, Storage
from django_belay.storage.journal.rpc import maintenance
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.maintenance import Policy
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running, claim

from .owner_kills_helpers import assert_confirmed_writes, open_store, wait_for_progress
from .owners import Client, Owners, managed_owners
from .waiting import wait_until

HOUR = timedelta(hours=1)
RETENTION: dict[State, timedelta | None] = {"succeeded": HOUR, "failed": HOUR, "cancelled": HOUR}
#: A policy under which only expired jobs trigger a compaction.
EXPIRED = Policy(
    check_every_s=0.0, min_interval_s=0.0, min_bytes=2**40, max_segments=2**20, min_expired=100, share=0.5
)
CLIENTS = 4


@pytest.fixture
def clock() -> SimClock:
    return SimClock()


@pytest.fixture
def journal_dir(tmp_path: Path) -> JournalDirectory:
    return JournalDirectory(tmp_path / "belay")


@pytest.fixture
def owner(journal_dir: JournalDirectory, clock: SimClock, monkeypatch: pytest.MonkeyPatch) -> Iterator[Owner]:
    monkeypatch.setattr(maintenance, "_CHECK_INTERVAL_S", 0.01)
    with open_owner(journal_dir, clock) as owner:
        owner.start()
        yield owner


def open_owner(journal_dir: JournalDirectory, clock: SimClock) -> Owner:
    options = OwnerOptions(
        durability="write", validated_filesystem=True, retention=RetentionPolicy(RETENTION), policy=EXPIRED,
        clock=clock.now,
        segment_bytes=1 << 18,
    )  # fmt: skip
    return Owner.open(journal_dir, options, now=clock.now(), wait_s=5.0)


def has_old_events_on_disk(journal_dir: JournalDirectory) -> bool:
    return any(b"y" * 500 in path.read_bytes() for path in journal_dir.store.rglob("*.tay"))


def has_one_generation(journal_dir: JournalDirectory) -> bool:
    return len(list(journal_dir.store.glob("epochs/e-*"))) == 1


def create_finished_jobs(store: Storage, clock: SimClock, count: int) -> list[int]:
    """Create finished jobs with two steps and one event each, and return their IDs."""
    jobs = add_running(store, clock, count)
    for job in jobs:
        for name in ("a", "b"):
            store.put_step(job.id, NewStep(name=name, value=b'"%s"' % (b"x" * 500)), now=clock.now())
        store.append_event(job.id, {"text": "y" * 500}, now=clock.now())
        ack_job(store, clock, job)
    return [job.id for job in jobs]


class Appender(threading.Thread):
    """A client that inserts jobs, appends events and finishes jobs until it is stopped."""

    def __init__(self, journal_dir: JournalDirectory, clock: SimClock, number: int) -> None:
        super().__init__(daemon=True)
        self.done = 0
        self.open: list[int] = []
        self.finished: list[int] = []
        self.events: list[JSON] = []
        self.error: BaseException | None = None
        self._clock = clock
        self._queue = f"queue-{number}"
        self._store = RemoteStore(Connector(journal_dir, start=None), connections=1)
        self.stopping = threading.Event()

    def run(self) -> None:
        try:
            [self.own_job_id] = add(self._store, self._clock, queue="own")
            while not self.stopping.is_set():
                self._run_iteration()
                self.done += 1
        except BaseException as error:
            self.error = error
        finally:
            self._store.close()

    def _run_iteration(self) -> None:
        self.open += add(self._store, self._clock, 2, queue=self._queue)
        event: JSON = {"n": len(self.events)}
        self._store.append_event(self.own_job_id, event, now=self._clock.now())
        self.events.append(event)
        for job in claim(self._store, self._clock, 1, queue=self._queue):
            ack_job(self._store, self._clock, job)
            self.open.remove(job.id)
            self.finished.append(job.id)

    def check(self, store: Storage) -> None:
        assert self.error is None, self.error
        assert {store.get_job(job_id).state for job_id in self.open} <= {"ready"}
        assert {store.get_job(job_id).state for job_id in self.finished} == {"succeeded"}
        assert [event.payload for event in store.list_events(self.own_job_id, limit=10**6)] == self.events


def test_expired_jobs_are_removed_while_clients_write(
    owner: Owner, journal_dir: JournalDirectory, clock: SimClock
) -> None:
    with closing(RemoteStore(Connector(journal_dir, start=None))) as store:
        old = create_finished_jobs(store, clock, 200)
        clients = [Appender(journal_dir, clock, number) for number in range(CLIENTS)]
        clock.advance(HOUR + timedelta(minutes=1))
        for client in clients:
            client.start()
        wait_until(lambda: all(client.done >= 2 or client.error for client in clients))
        assert has_old_events_on_disk(journal_dir)
        generation, _ = store.durable_sequence()
        assert store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now()) == len(old)
        wait_until(lambda: store.durable_sequence()[0] != generation)
        done = [client.done for client in clients]
        wait_until(
            lambda: all(
                client.done >= count + 5 or client.error for client, count in zip(clients, done, strict=True)
            )
        )
        for client in clients:
            client.stopping.set()
            client.join()
        wait_until(lambda: has_one_generation(journal_dir))
    owner.close()
    assert not has_old_events_on_disk(journal_dir)
    with open_owner(journal_dir, clock) as next_owner:
        for client in clients:
            client.check(next_owner.storage)
        with pytest.raises(JobNotFound):
            next_owner.storage.get_job(old[0])
        assert not {job.id for job in next_owner.storage.list_jobs(JobFilter(), limit=10**6)} & set(old)
        tables = next_owner.storage.memory.state.tables
        assert len(tables.get("steps", {})) == 0
        assert len(tables.get("events", {})) == sum(len(client.events) for client in clients)
        assert next_owner.storage.memory.finished.list_pruned() == []


def test_idle_owner_completes_its_compaction(owner: Owner) -> None:
    owner.options = replace(owner.options, idle_exit_s=0.0)
    idle = threading.Thread(target=owner.join_until_idle, args=(threading.Event(),))
    with owner.storage.journal.compaction_lock:
        idle.start()
        idle.join(0.3)
        assert idle.is_alive()
    wait_until(lambda: not idle.is_alive())


def list_candidates(owners: Owners) -> set[Path]:
    return set(owners.journal_dir.store.glob("epochs/.tay-candidate-*"))


@pytest.mark.parametrize("durability", ["write", "sync"])
def test_kill_during_compaction_loses_nothing(tmp_path: Path, durability: str) -> None:
    with managed_owners(tmp_path / "belay", durability=durability, compact=1, share=0.1) as owners:
        with closing(owners.connect()) as store:
            clock = SimClock(datetime.now(UTC) - timedelta(hours=2))
            old = create_finished_jobs(store, clock, 100)
            assert store.prune_jobs(RetentionPolicy(RETENTION), now=datetime.now(UTC)) == len(old)
        clients = [Client(owners, number, 7) for number in range(CLIENTS)]
        for client in clients:
            client.start()
        wait_for_progress(clients)
        # A killed compaction leaves behind its candidate, or a generation that never became current.
        abandoned: set[Path] = set()
        for _ in range(3):
            wait_until(lambda: list_candidates(owners) - abandoned)
            owners.wait_for_exit(owners.kill())
            abandoned.update(owners.journal_dir.store.glob("epochs/*"))
            wait_for_progress(clients)
        for client in clients:
            client.stop()
            assert client.error is None, client.error
        with closing(owners.connect()) as store:
            store.prune_jobs(RetentionPolicy(RETENTION), now=datetime.now(UTC))  # Pruning is not persisted.
            for _ in range(2):  # The first compaction may have started before the pruning.
                generation, _ = store.durable_sequence()
                wait_until(lambda seen=generation: store.durable_sequence()[0] != seen)  # type: ignore[misc]
        # A running compaction briefly has two generations.
        wait_until(lambda: len(set(owners.journal_dir.store.glob("epochs/e-*")) - abandoned) == 1)
        owners.stop()
    assert_confirmed_writes(owners.journal_dir, clients)
    with closing(open_store(owners.journal_dir)) as reopened:
        assert not {job.id for job in reopened.list_jobs(JobFilter(), limit=10**6)} & set(old)
