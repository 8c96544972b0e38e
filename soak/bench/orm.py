"""Compare ORM jobs under default settings with the same jobs on Django's own connection handling.

Run: ``python -m soak.bench.orm [--jobs 3000] [--rounds 5]``. Each job reads one row and updates it.
"""

from __future__ import annotations

import argparse
from statistics import median

import psycopg

from soak.bench.site import add_postgres_option, bench_site, time_drain

ROWS = 100


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=3000)
    parser.add_argument("--rounds", type=int, default=5)
    add_postgres_option(parser)
    args = parser.parse_args()
    with (
        bench_site("belay_bench_orm", {"QUEUES": {"bench": 10}}, force=args.postgres) as dsn,
        psycopg.connect(dsn, autocommit=True) as database,
    ):
        from django.db import connection

        from soak.bench import jobs
        from soak.bench.models import Counter

        with connection.schema_editor() as editor:
            editor.create_model(Counter)
        Counter.objects.bulk_create(Counter(pk=pk) for pk in range(ROWS))
        variants = {
            "persistent connections, never reset": (jobs.increment_unmanaged, {"max_age": None}),
            "default settings": (jobs.increment, {}),
            "default settings, async": (jobs.increment_async, {}),
            "a new connection per job": (jobs.increment_unmanaged, {"max_age": 0}),
        }
        rates: dict[str, list[float]] = {name: [] for name in variants}
        for _ in range(args.rounds):
            for name, (job, arguments) in variants.items():
                database.execute("TRUNCATE belay_jobs")
                job.enqueue_many([{"pk": n % ROWS, **arguments} for n in range(args.jobs)])
                rates[name].append(args.jobs / time_drain(dsn, args.jobs, concurrency=10))
    baseline = median(next(iter(rates.values())))
    for name, samples in rates.items():
        print(f"{name}: median {median(samples):,.0f} jobs/s, ratio {median(samples) / baseline:.2f}")


if __name__ == "__main__":
    main()
