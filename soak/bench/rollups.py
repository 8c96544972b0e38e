"""Measure what recording history costs, and how fast the history page is with 30 days of roll-ups.

One worker drains no-op jobs and turns recording on and off between short blocks of jobs, so that both halves
see the same load and the same table size.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg

from django_belay.contract.outcome import Succeeded
from django_belay.engine.histogram import RUN_TIME, WAIT_TIME
from django_belay.engine.rollups import FLUSH_S, StoringRecorder
from django_belay.storage.base.rollups import RETENTION_S, TOTAL, Rollup
from soak.bench.site import add_postgres_option, bench_site, start_worker

SETTINGS = "soak.bench.admin_settings"
BLOCK = 500
RUNS_PER_FLUSH = 80_000
#: The query strings of the history page to time.
PAGE_QUERIES = (
    "period=hour", "period=day", "period=yesterday", "period=month",
    "period=month&queue=queue0", "period=month&kind=shop.kind0",
)  # fmt: skip


def list_series(kinds: int, queues: int) -> list[tuple[str, str]]:
    return [(f"queue{queue}", f"shop.kind{kind}") for queue in range(queues) for kind in range(kinds)]


def sample_counts(seed: int) -> Counter[str]:
    """Return the counters of 200 runs whose durations spread over a few orders of magnitude."""
    generator = random.Random(seed)
    counts = Counter(succeeded=190, retried=8, failed=2, usd_micros=generator.randrange(10**5), tokens=5_000)
    counts.update(WAIT_TIME.bucket(generator.lognormvariate(-2, 1.5)) for _ in range(200))
    counts.update(RUN_TIME.bucket(generator.lognormvariate(0, 1)) for _ in range(200))
    return counts


def fill_rollups(*, kinds: int = 60, queues: int = 5) -> int:
    """Store every roll-up that is kept if each kind runs in each queue all the time. Return the row count."""
    from django_belay import db

    storage = db.storage_for_client().storage
    storage.check_schema()  # This creates a journal that does not exist yet.
    store, now = db.rollup_store(storage), int(time.time())
    series = list_series(kinds, queues)
    series += [(queue, TOTAL) for queue in {queue for queue, _ in series}] + [(TOTAL, TOTAL)]
    samples = [sample_counts(seed) for seed in range(101)]
    periods = [
        (size, start) for size, kept_s in RETENTION_S.items() for start in range(now - now % size, now - kept_s, -size)
    ]  # fmt: skip
    for batch, period in enumerate(periods):
        rollups = [Rollup(*period, *key, random.choice(samples)) for key in series]
        store.add(rollups, writer=f"bench-{now}", batch=batch, now=now)
    return len(periods) * len(series)


def measure_drain(jobs: int) -> None:
    from soak.bench.jobs import alternates_recording, recording_marks

    for _ in range(jobs // 10_000):
        alternates_recording.enqueue_many([{"block": BLOCK}] * 10_000)
    marks = recording_marks.enqueue()
    assert start_worker("--until-empty", "--concurrency", "100", "--processes", "1").wait(timeout=900) == 0
    blocks = [(a[0], b[1] - a[1], b[2] - a[2]) for a, b in pairwise(marks.result(timeout=0))][4:]
    pairs = [sorted(pair) for pair in zip(blocks[::2], blocks[1::2], strict=False)]
    print(f"{len(pairs)} pairs of {BLOCK} jobs (load {os.getloadavg()[0]:.1f}):")
    for name, column in (("time", 1), ("worker CPU time", 2)):
        off, on = (statistics.median(pair[side][column] for pair in pairs) / BLOCK * 1e6 for side in (0, 1))
        ratios = [pair[0][column] / pair[1][column] for pair in pairs]
        medians = [statistics.median(random.choices(ratios, k=len(ratios))) for _ in range(1000)]
        low, *_, high = statistics.quantiles(medians, n=40)
        print(
            f"  {name} per job: {off:.1f} µs without and {on:.1f} µs with recording; median ratio of jobs per "
            f"second {statistics.median(ratios):.3f} (95% interval {low:.3f} to {high:.3f})"
        )


def measure_flush(series: list[tuple[str, str]]) -> None:
    """Time the periodic flush, which falls into too few blocks to affect their median."""
    from django_belay import conf, db

    storage = db.storage_for_worker()
    storage.check_schema()
    recorder = StoringRecorder(db.rollup_store(storage), conf.clock())
    times = []
    now = conf.clock().now()
    runs: list[Any] = [
        SimpleNamespace(
            job=SimpleNamespace(queue=queue, kind=kind, wf_deps=(), ready_at=now, inserted_at=now),
            claimed_at=now + timedelta(seconds=random.lognormvariate(-2, 1.5)),
        )
        for queue, kind in random.choices(series, k=RUNS_PER_FLUSH)
    ]
    for _ in range(7):
        for run in runs:
            recorder.count_run(run, Succeeded(), random.lognormvariate(0, 1))
        started = time.perf_counter()
        recorder.flush()
        times.append(time.perf_counter() - started)
    storage.close()
    median_s = statistics.median(times)
    print(
        f"flush of {RUNS_PER_FLUSH:,} runs in {len(series)} series: {1000 * median_s:.1f} ms, {median_s / FLUSH_S:.2%} of its interval"
    )


def measure_pages() -> None:
    from django.contrib.auth.models import User
    from django.test import Client
    from django.urls import reverse
    from django.utils import timezone

    print(f"{fill_rollups():,} roll-ups; median of 5 requests:")
    client = Client()
    client.force_login(User.objects.create_superuser("operator"))
    for zone in ("UTC", "Asia/Kathmandu"):
        for query in PAGE_QUERIES:
            times, cpu_started = [], time.process_time()
            for _ in range(5):
                with timezone.override(zone):
                    started = time.perf_counter()
                    page = client.get(f"{reverse('admin:belay_history_changelist')}?{query}")
                    times.append(time.perf_counter() - started)
                assert b"belay-plot" in page.content, page.status_code
            cpu_ms = 1000 * (time.process_time() - cpu_started) / len(times)
            print(f"  {zone}, {query}: {1000 * statistics.median(times):.0f} ms ({cpu_ms:.0f} ms CPU)")


@contextmanager
def journal_site(options: dict[str, object]) -> Iterator[None]:
    import django
    from django.core.management import call_command

    from django_belay.storage.journal.rollups import FILE_NAME
    from django_belay.storage.journal.rpc.directory import JournalDirectory

    with tempfile.TemporaryDirectory(prefix="belay-") as directory:
        journal = {"directory": f"{directory}/belay", "durability": "write"}
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{directory}/db.sqlite3"}
        os.environ["DJANGO_SETTINGS_MODULE"] = SETTINGS
        os.environ["BELAY_BENCH_DATABASE"] = json.dumps(database)
        os.environ["BELAY_BENCH_OPTIONS"] = json.dumps(
            {**options, "STORAGE": {"BACKEND": "django_belay.storage.journal", "OPTIONS": journal}}
        )
        django.setup()
        call_command("migrate", verbosity=0)
        journal_dir = JournalDirectory(Path(directory, "belay"))
        try:
            yield
            print(f"{FILE_NAME}: {(journal_dir.directory / FILE_NAME).stat().st_size >> 20} MiB")
        finally:
            if (pid := journal_dir.find_owner()) is not None:
                os.kill(pid, signal.SIGTERM)
            while journal_dir.is_locked():
                time.sleep(0.1)


@contextmanager
def postgres_site(options: dict[str, object], source: str | None) -> Iterator[None]:
    with bench_site("belay_bench_rollups", options, force=source, settings=SETTINGS) as dsn:
        yield
        with psycopg.connect(dsn) as connection:
            [(size,)] = connection.execute("SELECT pg_total_relation_size('belay_x_rollups')")
        print(f"belay_x_rollups: {size >> 20} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--storage", choices=("postgres", "journal"), default="postgres")
    parser.add_argument("--jobs", type=int, default=300_000, help="a multiple of 10,000, or 0 for no drain")
    parser.add_argument("--no-pages", action="store_true")
    add_postgres_option(parser)
    args = parser.parse_args()
    options: dict[str, object] = {"QUEUES": {"bench": 100}}
    with journal_site(options) if args.storage == "journal" else postgres_site(options, args.postgres):
        if args.jobs:
            measure_drain(args.jobs)
        measure_flush(list_series(1, 1))
        measure_flush(list_series(60, 5))
        if not args.no_pages:
            measure_pages()


if __name__ == "__main__":
    main()
