"""Compare a fair queue with a partitioned one, and measure a fair claim's cost as the backlog grows."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import mean, median

import psycopg

from django_belay.contract.admission import Limits, Partition
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import Ack, ClaimRound, Demand, JobFilter, LimitedDemand, Storage
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.postgres import schema
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.postgres import PostgresServer, find_postgres
from soak.bench.site import add_postgres_option, bench_site, journal_site, start_worker
from soak.database import fresh_database

SLOTS = 10
TENANTS = 20
SMALL = 2_000
CLAIMS = 60
PARTITION = Partition(column="meta", key="tenant")
PARTITIONED = {"limit": SLOTS, "partition": ["meta", "tenant"]}
QUEUES = {"bench": PARTITIONED, "fair": {**PARTITIONED, "fair": True}}

#: For job number ``n`` of ``size``, its tenant and whether it is due.
Shape = Callable[[int, int], tuple[int, bool]]
SHAPES: dict[str, Shape] = {
    "20 tenants": lambda n, size: (n * TENANTS // size, True),
    "10 jobs per tenant": lambda n, size: (n // 10, True),
    "1,000 due, the rest scheduled": lambda n, size: (
        n % TENANTS if n < 1000 or n % 2 else n // 20,
        n < 1000,
    ),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_postgres_option(parser)
    parser.add_argument("--storage", choices=("postgres", "journal"), help="the default is both")
    parser.add_argument("--only", choices=("throughput", "cost"))
    parser.add_argument("--jobs", type=int, default=1_000, help="jobs in each round of the throughput test")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--backlog", type=int, default=200_000, help="the size of the large backlog")
    options = parser.parse_args()
    if options.storage is None:  # Django can be set up only once per process.
        for storage in ("postgres", "journal"):
            command = [sys.executable, "-m", "soak.bench.fair", *sys.argv[1:], "--storage", storage]
            subprocess.run(command, check=True)
        return
    if options.only != "cost":
        compare_throughput(options)
    if options.only != "throughput":
        with ExitStack() as stack:
            server = (
                stack.enter_context(find_postgres(options.postgres))
                if options.storage == "postgres"
                else None
            )
            for name, shape in SHAPES.items():
                print(
                    f"{options.storage}, {name}: {compare_cost(server, shape, options.backlog)}", flush=True
                )


def compare_throughput(options: argparse.Namespace) -> None:
    """Let one worker empty the two queues alternately. The first round only warms it up."""
    with ExitStack() as stack:
        if options.storage == "postgres":
            stack.enter_context(bench_site("belay_bench_fair", {"QUEUES": QUEUES}, force=options.postgres))
        else:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            stack.enter_context(journal_site(directory, SLOTS, queues=QUEUES))
        worker = stack.enter_context(start_worker("--verbosity", "0"))
        stack.callback(worker.terminate)
        rounds = [[run_backlog(queue, options.jobs) for queue in QUEUES] for _ in range(options.rounds + 1)][
            1:
        ]
    partitioned, fair = map(median, zip(*rounds, strict=True))
    ratios = [second / first for first, second in rounds]
    print(
        f"{options.storage}, jobs per second: {partitioned:,.0f} partitioned, {fair:,.0f} fair; "
        f"ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
        flush=True,
    )


def run_backlog(queue: str, count: int) -> float:
    """Return the jobs per second between the first start and the last finish."""
    from django_belay.db import storage_for_client
    from soak.bench.jobs import noop

    storage = storage_for_client().storage
    new = [NewJob(kind=noop.kind, queue=queue, meta={"tenant": n * TENANTS // count}) for n in range(count)]
    storage.insert_jobs(new, now=datetime.now(UTC))
    while storage.list_jobs(JobFilter(queue=queue, states=("ready", "running")), limit=1):
        time.sleep(0.2)
    jobs = storage.list_jobs(JobFilter(queue=queue), limit=count)
    assert all(job.state == "succeeded" for job in jobs)
    times = [at for job in jobs for at in (job.started_at, job.finished_at) if at]
    return count / (max(times) - min(times)).total_seconds()


def compare_cost(server: PostgresServer | None, shape: Shape, size: int) -> str:
    """Claim alternately from a small and a large backlog, and average the claims after the first five."""
    with open_backlog(server, shape, SMALL) as small, open_backlog(server, shape, size) as large:
        start = datetime.now(UTC)
        times = [start + timedelta(milliseconds=10 * number) for number in range(CLAIMS)]
        samples = [(*measure_claim(small, now), *measure_claim(large, now)) for now in times]
    small_ms, small_buffers, large_ms, large_buffers = map(mean, zip(*samples[5:], strict=True))
    text = f"{small_ms:.2f} ms with {SMALL:,} jobs, {large_ms:.2f} with {size:,} ({large_ms / small_ms:.2f})"
    if server:
        text += f"; {small_buffers:.0f} and {large_buffers:.0f} buffers ({large_buffers / small_buffers:.2f})"
    return text


@contextmanager
def open_backlog(server: PostgresServer | None, shape: Shape, size: int) -> Iterator[Storage]:
    if server is None:
        with tempfile.TemporaryDirectory() as directory:
            path, now = f"{directory}/belay", datetime.now(UTC)
            now_ms = int(now.timestamp() * 1000)
            create_store(
                path, now_ms=now_ms, retention=INFINITY, durability="write", validated_filesystem=True
            )
            options = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
            with closing(JournalStore(open_journal(path, options), now=now)) as journal:
                fill(journal, shape, size)
                yield journal
        return
    with (
        fresh_database(server, f"belay_bench_fair_{size}") as database,
        psycopg.connect(database.dsn, autocommit=True) as connection,
        closing(PostgresStore(PoolSession(database.parameters, PoolOptions(size=1, prepare=True)))) as store,
    ):
        schema.migrate(connection, partitions={"fair": PARTITION})
        fill(store, shape, size)
        connection.execute("VACUUM ANALYZE belay_jobs")
        yield store


def fill(store: Storage, shape: Shape, size: int) -> None:
    now = datetime.now(UTC)
    later = now + timedelta(days=1)
    for start in range(0, size, 2_000):
        rows = (shape(n, size) for n in range(start, min(start + 2_000, size)))
        jobs = [
            NewJob(kind="k", queue="fair", meta={"tenant": tenant}, ready_at=now if is_due else later)
            for tenant, is_due in rows
        ]
        store.insert_jobs(jobs, now=now)


def measure_claim(store: Storage, now: datetime) -> tuple[float, int]:
    """Fill all slots and finish the jobs. Return the claim's milliseconds and buffers."""
    limits = Limits(partition=PARTITION, fair=True)
    wanted = LimitedDemand(demand=Demand(queue="fair", take=SLOTS), limits=limits, local_limit=SLOTS)
    round_ = ClaimRound(leased_by="bench:1:1", lease_until=now + timedelta(minutes=1))
    buffers, started = count_buffers(store), time.perf_counter()
    _, claimed = store.ack_and_claim([], round_, demands=[], limited_demand=wanted, now=now)
    cost = 1000 * (time.perf_counter() - started), count_buffers(store) - buffers
    assert len(claimed.jobs) == SLOTS
    store.ack_group([Ack(lease=Lease.from_job(job), outcome=Succeeded()) for job in claimed.jobs], now=now)
    return cost


def count_buffers(store: Storage) -> int:
    """Return the buffers of the jobs table and its indexes that have been read so far."""
    if not isinstance(store, PostgresStore):
        return 0
    assert isinstance(store.session, PoolSession)
    with store.session.transaction() as transaction:
        [(count,)] = transaction.connection.execute(
            "SELECT sum(pg_stat_get_xact_blocks_fetched(oid) + pg_stat_get_blocks_fetched(oid))"
            "  FROM pg_class WHERE relname LIKE 'belay%jobs%'"
        )
    return int(count)


if __name__ == "__main__":
    main()
