"""Killing the journal owner under load neither loses a confirmed write nor applies one twice."""

from __future__ import annotations

import os
import random
import statistics
import threading
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from django_belay.contract.job import NewJob
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc.client import RemoteStore
from soak import reference_codec

from .owner_kills_helpers import assert_confirmed_writes, open_store, wait_for_progress
from .owners import Client, Owners, managed_owners
from .waiting import wait_until

CLIENTS = 8
ROUNDS = int(os.environ.get("BELAY_KILL_ROUNDS", "10"))  # for each durability
#: Start a new store after this many kills, to keep it small.
ROUNDS_PER_STORE = 20
RECOVERY_TARGET_S = 2.0


def work_and_kill(
    owners: Owners, rng: random.Random, rounds: int, recovery_times: list[float]
) -> list[Client]:
    """Kill the owner repeatedly under load, append to ``recovery_times``, and return the stopped clients."""
    clients = [Client(owners, number, rng.randrange(1 << 30)) for number in range(CLIENTS)]
    for client in clients:
        client.start()
    wait_for_progress(clients)
    for _ in range(rounds):
        time.sleep(rng.uniform(0.0, 0.05))  # Vary the time of the kill.
        owners.kill()
        killed_at = time.monotonic()
        wait_for_progress(clients)
        recovery_times.append(time.monotonic() - killed_at)
    for client in clients:
        client.stop()
        assert client.error is None, client.error
    return clients


@pytest.mark.merge
@pytest.mark.parametrize("durability", ["write", pytest.param("sync", marks=pytest.mark.release)])
def test_killed_owner_loses_nothing_and_applies_nothing_twice(tmp_path: Path, durability: str) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    recovery_times: list[float] = []
    with managed_owners(tmp_path / "belay", durability=durability) as owners:
        clients = work_and_kill(owners, random.Random(seed), 2, recovery_times)
    assert_confirmed_writes(owners.journal_dir, clients)


@pytest.mark.parametrize("durability", ["write", "sync"])
def test_many_kills(tmp_path: Path, durability: str) -> None:
    seed = random.randrange(1 << 32)
    rng = random.Random(seed)
    recovery_times: list[float] = []
    requests = 0
    for number, done in enumerate(range(0, ROUNDS, ROUNDS_PER_STORE)):
        with managed_owners(tmp_path / f"belay{number}", durability=durability) as owners:
            clients = work_and_kill(owners, rng, min(ROUNDS_PER_STORE, ROUNDS - done), recovery_times)
        assert_confirmed_writes(owners.journal_dir, clients)
        requests += sum(client.done for client in clients)
    recovery_times.sort()
    print(
        f"{durability}, seed {seed}: {len(recovery_times)} kills, {requests:,} requests; all {CLIENTS} clients served again "
        f"after {statistics.median(recovery_times):.2f} s (median), {recovery_times[-1]:.2f} s (longest); "
        f"{sum(seconds > RECOVERY_TARGET_S for seconds in recovery_times)} over {RECOVERY_TARGET_S:g} s; load {os.getloadavg()[0]:.1f}"
    )
    assert len(recovery_times) == ROUNDS


def test_multi_record_operation_is_atomic_across_kills(tmp_path: Path) -> None:
    confirmed: list[list[int]] = []
    errors: list[BaseException] = []
    stop = threading.Event()
    rng = random.Random(1)

    def insert_many(store: RemoteStore) -> None:
        jobs = [NewJob(kind="k", priority=1, input={"text": "x" * 15_000})] * 600  # Needs several records.
        try:
            while not stop.is_set():
                confirmed.append([result.job_id for result in store.insert_jobs(jobs, now=datetime.now(UTC))])
        except BaseException as error:
            errors.append(error)

    with managed_owners(tmp_path / "belay") as owners, closing(owners.connect()) as store:
        client = threading.Thread(target=insert_many, args=(store,))
        client.start()
        for _ in range(2):
            target = len(confirmed) + 1
            wait_until(lambda target=target: len(confirmed) >= target or bool(errors))  # type: ignore[misc]
            time.sleep(rng.uniform(0.05, 0.4))  # Vary the time of the kill.
            owners.wait_for_exit(owners.kill())
        stop.set()
        client.join()
        assert errors == []
        owners.stop()
        with closing(open_store(owners.journal_dir)) as reopened:
            stored = [job.id for job in reopened.list_jobs(JobFilter(), limit=10**6)]
        assert sorted(stored) == sorted(job_id for ids in confirmed for job_id in ids)


def test_reference_reader_opens_live_and_crashed_stores(tmp_path: Path) -> None:
    with managed_owners(tmp_path / "belay") as owners:
        client = Client(owners, 0, 1)
        client.start()
        wait_for_progress([client])
        client.pause()  # A concurrent reader could see a partial batch.
        before = reference_codec.read_store(owners.journal_dir.store)
        client.resume()
        wait_for_progress([client])
        owners.kill()
        wait_for_progress([client])
        client.pause()
        owners.kill()
        after = reference_codec.read_store(owners.journal_dir.store)
        client.stop()
    for contents, min_jobs in ((before, 1), (after, len(client.confirmed.inserted) + 1)):
        assert len(contents["jobs"]) + len(contents["extended"]) >= min_jobs
    assert before["next_sequence"] < after["next_sequence"]
