"""Helpers that ``test_bookmarks.py`` shares with other test modules."""

from __future__ import annotations

from datetime import timedelta

import psycopg
import pytest

from django_belay.contract.admission import Partition
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import Ack, ClaimRound, Demand, LimitedDemand
from django_belay.storage.postgres import schema
from django_belay.storage.postgres.partition import index_name
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.store import PostgresStore

QUEUE = 'it\'s "q"'
PARTITION = Partition(column="input", key="ten'ant")


class Worker:
    """Claims and acks as a worker's claim loop does, on a single connection."""

    def __init__(self, params, clock, prepare=True):
        self.store = PostgresStore(PoolSession(params, PoolOptions(size=1, prepare=prepare)))
        self.clock = clock

    def add(self, keys, **columns):
        jobs = [NewJob(kind="k", queue=QUEUE, input={PARTITION.key: key}, **columns) for key in keys]
        return [inserted.job_id for inserted in self.store.insert_jobs(jobs, now=self.clock.now())]

    def call(self, finished=(), **arguments):
        now = self.clock.now()
        round_ = ClaimRound(leased_by="n:1:1", lease_until=now + timedelta(hours=1))
        acks = [Ack(Lease.from_job(job), Succeeded()) for job in finished]
        results, claimed = self.store.ack_and_claim(acks, round_, **{"demands": [], **arguments}, now=now)
        assert all(results)
        return claimed

    def claim(self, take, limits=None, finished=()):
        demand = Demand(queue=QUEUE, take=take)
        if limits is None:
            return self.call(finished, demands=[demand]).jobs
        return self.call(
            finished, limited_demand=LimitedDemand(demand=demand, limits=limits, local_limit=3)
        ).jobs

    def count_reads(self, operation):
        """Return the number of table rows and index entries that the operation reads."""
        query = (
            "SELECT sum(pg_stat_get_xact_tuples_returned(oid) + pg_stat_get_tuples_returned(oid))"
            "  FROM pg_class WHERE relname LIKE 'belay%jobs%'"
        )

        def read():
            with self.store.session.transaction() as transaction:
                return transaction.connection.execute(query).fetchone()[0]

        before = read()
        operation()
        return read() - before


@pytest.fixture
def worker(behaviour_params, clock, empty_tables):
    worker = Worker(behaviour_params, clock)
    yield worker
    worker.store.close()


@pytest.fixture
def key_index(connection, empty_tables):
    assert schema.migrate(connection, partitions={QUEUE: PARTITION}) == [
        f"own index {index_name(QUEUE, PARTITION)} (keys of queue {QUEUE!r})"
    ]
    assert schema.migrate(connection, partitions={QUEUE: PARTITION}) == []
    yield
    connection.execute(f"DROP INDEX IF EXISTS {index_name(QUEUE, PARTITION)}".encode())


@pytest.fixture
def old_transaction(behaviour_params, worker):
    with psycopg.connect(**behaviour_params) as report:
        report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        report.execute("SELECT 1")
        yield
