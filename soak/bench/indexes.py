"""Measure what each of this package's indexes on ``belay_jobs`` adds to an insert, a claim and an ack.

Each variant is a table with the wire contract's indexes and one of ours. The statements only write, because
the real ones need the indexes to find their rows. Two batch sizes separate the cost per statement (opening
the index and preparing its predicate) from the cost per row. The variants take turns in random order.
"""

from __future__ import annotations

import argparse
import random
import statistics
import time
from collections import defaultdict

import psycopg
from psycopg.sql import SQL, Identifier

from django_belay.storage.postgres import schema
from django_belay.testing.postgres import find_postgres
from soak.database import fresh_database

BATCH = 50
WRITES = {
    "insert": SQL(
        "INSERT INTO {}.belay_jobs (id, kind, queue, ready_at, inserted_at) "
        "SELECT generate_series(%s::bigint, %s::bigint), 'shop.send_receipt', 'default', now(), now()"
    ),
    "claim": SQL(
        "UPDATE {}.belay_jobs SET state = 'running', lease_until = now() WHERE id BETWEEN %s AND %s"
    ),
    "ack": SQL(
        "UPDATE {}.belay_jobs SET state = 'succeeded', lease_until = NULL, finished_at = now() "
        "WHERE id BETWEEN %s AND %s"
    ),
}


def create_variants(connection: schema.Connection) -> list[str]:
    """Create one schema per variant and return their names, starting with the baseline."""
    ours = [step.index for step in schema.pending(connection) if step.index and "_jobs_" in step.index]
    variants = {"contract": [], **{index: [index] for index in ours}, "all": ours}
    for name, kept in variants.items():
        connection.execute(SQL("CREATE SCHEMA {0}; SET search_path = {0}").format(Identifier(name)))
        schema.migrate(connection)
        for index in set(ours) - set(kept):
            connection.execute(SQL("DROP INDEX {}").format(Identifier(index)))
        connection.execute("ALTER TABLE belay_jobs SET (autovacuum_enabled = off)")
    return list(variants)


def run(connection: schema.Connection, rounds: int) -> None:
    variants = create_variants(connection)
    connection.execute(
        "SET synchronous_commit = off; SET enable_seqscan = off; SET plan_cache_mode = force_generic_plan"
    )
    samples = defaultdict(list)
    for turn, size in enumerate([1] * 5 * rounds + [BATCH] * rounds):
        for write, template in WRITES.items():
            for variant in random.sample(variants, len(variants)):
                text = template.format(Identifier(variant)).as_bytes(connection)
                start = time.perf_counter()
                connection.execute(text, [turn * BATCH + 1, turn * BATCH + size], prepare=True)
                samples[variant, write, size].append((time.perf_counter() - start) * 1e6)

    def cost(variant: str, write: str, size: int) -> float:
        pairs = zip(samples[variant, write, size], samples["contract", write, size], strict=True)
        return statistics.median(base if variant == "contract" else own - base for own, base in pairs)

    print("Microseconds per statement / per row. The first line is a total, and the others add to it.")
    print(" " * 32, *(f"{write:>14}" for write in WRITES))
    for variant in variants:
        cells = []
        for write in WRITES:
            one = cost(variant, write, 1)
            per_row = (cost(variant, write, BATCH) - one) / (BATCH - 1)
            cells.append(f"{one - per_row:7.1f} / {per_row:4.1f}")
        print(f"{variant:<32}", *cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=150)
    parser.add_argument("--postgres", choices=("url", "container", "embedded"))
    options = parser.parse_args()
    with (
        find_postgres(options.postgres) as server,
        fresh_database(server, "belay_bench_indexes") as database,
        psycopg.connect(**database.parameters, autocommit=True) as connection,
    ):
        print(server)
        run(connection, options.rounds)


if __name__ == "__main__":
    main()
