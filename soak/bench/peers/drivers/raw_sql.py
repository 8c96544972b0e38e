"""The least SQL that enqueues, claims and acks jobs on django_belay's schema."""

import os

import psycopg

from soak.bench.peers.drivers import probe

INSERT = """
    INSERT INTO belay_jobs (kind, queue, state, input, max_attempts, ready_at, inserted_at)
    SELECT 'drivers.noop', 'default', 'ready', '{}', 20, now(), now() FROM generate_series(1, %s::int)
"""
# The || makes the ack use the primary key instead of the index of running jobs.
ACK_AND_CLAIM = """
    WITH acked AS (
        UPDATE belay_jobs SET state = 'succeeded', finished_at = now(), lease_until = NULL, leased_by = NULL
         WHERE id = ANY(%s::bigint[]) AND state || '' = 'running' AND leased_by = 'raw' AND attempt = 1
    )
    UPDATE belay_jobs SET state = 'running', attempt = attempt + 1, started_at = now(),
           lease_until = now() + interval '30 s', leased_by = 'raw'
     WHERE id = ANY(ARRAY(
           SELECT id FROM belay_jobs WHERE queue = 'default' AND state = 'ready'
            ORDER BY priority, ready_at NULLS FIRST, id LIMIT %s FOR NO KEY UPDATE SKIP LOCKED))
 RETURNING id, kind, input::text
"""


def enqueue(seconds: float) -> dict[str, float]:
    result: dict[str, float] = {}
    with psycopg.connect(os.environ["BENCH_DSN"], autocommit=True) as connection:
        connection.execute("SET plan_cache_mode = force_generic_plan")
        for size in probe.timed_batches(seconds, result):
            connection.execute(INSERT, [size], prepare=True)
    return result


def work(size: int) -> None:
    with psycopg.connect(os.environ["BENCH_DSN"], autocommit=True) as connection:
        connection.execute("SET plan_cache_mode = force_generic_plan")
        rows: list[tuple[int, str, str]] = []
        while True:
            ids = "{" + ",".join(str(row[0]) for row in rows) + "}"
            rows = connection.execute(ACK_AND_CLAIM, [ids, size], prepare=True).fetchall()
            for _ in rows:
                probe.tick()
