"""Measure what a week of history costs: the time to open the journal, and delays during its compaction."""

from __future__ import annotations

import argparse
import multiprocessing
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.engine.launcher import set_up_service_process
from django_belay.management.journal_access import recover_journal
from django_belay.storage.base import Ack, ClaimRound, Demand
from django_belay.storage.journal.index.indexer import start_index
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.maintenance import Policy
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions
from soak.bench.journal import timed

DAY = timedelta(days=1)
BATCH = 100
ROUNDS = 5
MAX_RATIO = 1.5
OPTIONS = OwnerOptions(
    validated_filesystem=True, retention={"succeeded": DAY, "failed": 7 * DAY, "cancelled": 7 * DAY}
)


def write_history(journal: JournalDirectory, end: datetime, *, days: int, jobs: int, failed: int) -> None:
    """Run ``jobs`` jobs a day until ``end``, of which ``failed`` percent fail."""
    batches, start = days * jobs // BATCH, end - days * DAY
    new_jobs = [NewJob(kind="shop.receipt", input={"order_id": n}, max_attempts=1) for n in range(BATCH)]
    failure = Failed(error={"type": "ValueError", "message": "declined", "traceback": "x" * 1000})
    with Owner.open(journal, replace(OPTIONS, durability="write"), now=start) as owner:
        store = owner.storage
        for batch in range(1, batches + 1):
            now = start + days * DAY * batch / batches
            store.insert_jobs(new_jobs, now=now)
            claim = ClaimRound(leased_by=f"bench:1:{batch}", lease_until=now + DAY)
            claimed = store.claim(claim, demands=[Demand(queue="default", take=BATCH)], now=now)
            for number, job in enumerate(claimed.jobs):
                outcome = failure if number < failed else Succeeded(b'"sent"')
                store.ack(Ack(lease=Lease.from_job(job), outcome=outcome), now=now)


def reopen(journal: JournalDirectory, now: datetime) -> None:
    Owner.open(journal, OPTIONS, now=now).close()


def serve(directory: Path, now: datetime, keeps_all: bool, wait: Callable[[], object]) -> None:
    set_up_service_process()
    options = replace(
        OPTIONS,
        retention={} if keeps_all else OPTIONS.retention,
        policy=Policy(check_every_s=15.0, min_bytes=1),
        index=start_index,
    )
    with Owner.open(JournalDirectory(directory), options, now=now) as owner:
        owner.start()
        wait()


def compact_under_load(journal: JournalDirectory, now: datetime, *, keeps_all: bool = False) -> str:
    """Let an owner process compact the journal, and describe the latency of a client's writes."""
    context = multiprocessing.get_context("spawn")
    stop = context.Event()
    owner = context.Process(target=serve, args=(journal.directory, now, keeps_all, stop.wait), daemon=True)
    [old] = journal.store.glob("epochs/*")
    owner.start()
    connect = Connector(journal, start=None, is_dedicated=True)
    connect(900).close()
    before: list[float] = []
    during: list[float] = []
    with closing(RemoteStore(connect)) as store:
        write = partial(store.debit_rate, "bench", amount=1, period_s=60, now=now)
        while old.exists():
            samples = during if len(list(old.parent.iterdir())) > 1 else before
            samples.append(timed(write))
            time.sleep(0.05)
    stop.set()
    owner.join()
    return (
        f"{sum(during) + 0.05 * len(during):.0f} s; writes {describe(during)}; before it {describe(before)}"
    )


def describe(seconds: list[float]) -> str:
    return (
        f"{1000 * statistics.median(seconds or [0]):.1f} ms (slowest {1000 * max(seconds, default=0):.0f} ms)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dir", help="a directory on the disk to measure")
    parser.add_argument("--jobs", type=int, default=21_000, help="jobs per day")
    parser.add_argument("--failed", type=int, default=2, help="the percentage of jobs that fail")
    options, now = parser.parse_args(), datetime.now(UTC)
    log = partial(print, flush=True)
    with tempfile.TemporaryDirectory(prefix="belay-bench-", dir=options.dir) as parent:
        day, week, kept = (JournalDirectory(Path(parent, name)) for name in ("day", "week", "kept"))
        for journal, days in ((day, 1), (week, 7)):
            log(f"writing {days * options.jobs:,} jobs")
            write_history(journal, now, days=days, jobs=options.jobs, failed=options.failed)
        shutil.copytree(week.directory, kept.directory)
        log(f"opening the uncompacted week: {timed(partial(reopen, week, now)):.2f} s")
        log(f"salvage --replace on it: {timed(partial(recover_journal, week, None)):.2f} s")
        log(f"compacting the day: {compact_under_load(day, now)}")
        log(f"compacting the week: {compact_under_load(week, now)}")
        rounds = [[timed(partial(reopen, journal, now)) for journal in (day, week)] for _ in range(ROUNDS)]
        day_s, week_s = map(statistics.median, zip(*rounds, strict=True))
        log(f"opening after compaction: week {week_s:.2f} s, day {day_s:.2f} s, ratio {week_s / day_s:.2f}")
        log(f"compacting the week, keeping every job: {compact_under_load(kept, now, keeps_all=True)}")
    if week_s > MAX_RATIO * day_s:
        raise SystemExit(f"The ratio exceeds {MAX_RATIO}.")


if __name__ == "__main__":
    main()
