"""Measure how long a journal with many finished jobs takes to open, and how much memory its owner needs.

Inserts, claims and acks are compared with those of an empty store.
"""

from __future__ import annotations

import argparse
import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta
from io import StringIO
from pathlib import Path
from typing import TypeVar

from django.core.management import call_command

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import Ack, ClaimRound, Demand
from soak.bench.history import make_history
from soak.bench.site import ROOT, journal_site

QUEUE = "bench"
ROUNDS = 60
T = TypeVar("T")


class OwnerProcess:
    """A journal owner process and a client connected to it."""

    def __init__(self, directory: Path) -> None:
        from django_belay.storage.journal.rpc.client import RemoteStore
        from django_belay.storage.journal.rpc.connector import Connector
        from django_belay.storage.journal.rpc.directory import JournalDirectory

        self.directory = JournalDirectory(directory)
        begin = time.perf_counter()
        self.process = subprocess.Popen(
            [sys.executable, "-m", "django", "belay_journal", "serve", str(directory)],
            cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        while not self.directory.has_owner():
            assert self.process.poll() is None
            time.sleep(0.01)
        self.opened = (
            f"{time.perf_counter() - begin:.1f} s, {self.cpu_s():.1f} s of CPU, {self.mib('VmRSS')} MiB"
        )
        self.store = RemoteStore(Connector(self.directory, start=None), timeout_s=60.0)

    def mib(self, name: str) -> int:
        """Return the owner's current (``VmRSS``) or peak (``VmHWM``) memory in MiB."""
        lines = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) // 1024 for line in lines if line.startswith(name))

    def cpu_s(self) -> float:
        """Return the CPU seconds that the owner has used."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def await_index(self) -> float:
        """Wait for the inspection index to be built, and return the elapsed seconds."""
        begin = time.perf_counter()
        generation, _ = self.store.durable_sequence()
        while self._index_generation() != generation:
            time.sleep(0.1)
        return time.perf_counter() - begin

    def _index_generation(self) -> str | None:
        from django_belay.storage.journal.index.statements import statement

        with closing(sqlite3.connect(f"file:{self.directory.index}?mode=ro", uri=True)) as index:
            try:
                row = index.execute(statement("read_mark")).fetchone()
            except sqlite3.OperationalError:  # The table does not exist yet.
                return None
        return None if row is None else row[3]

    def time_operations(self, jobs: int) -> dict[str, float]:
        """Insert, claim and ack a batch of jobs, and return the milliseconds that each operation took."""
        durations: dict[str, float] = {}
        now = datetime.now(UTC)

        def measure(label: str, operation: Callable[[], T]) -> T:
            begin = time.perf_counter()
            result = operation()
            durations[label] = 1000 * (time.perf_counter() - begin)
            return result

        new = [NewJob(kind="k", queue=QUEUE)] * jobs
        measure("insert", lambda: self.store.insert_jobs(new, now=now))
        round_ = ClaimRound(leased_by="bench", lease_until=now + timedelta(minutes=1))
        demands = [Demand(queue=QUEUE, take=jobs)]
        claimed = measure("claim", lambda: self.store.claim(round_, demands=demands, now=now)).jobs
        assert len(claimed) == jobs
        acks = [Ack(lease=Lease.from_job(job), outcome=Succeeded(None)) for job in claimed]
        measure("ack", lambda: self.store.ack_group(acks, now=now))
        return durations

    def close(self) -> None:
        self.store.close()
        self.process.terminate()
        self.process.wait(timeout=60)


def compare_with_empty(directory: Path, label: str) -> None:
    """Open the full store and an empty store, and alternate the same operations between them."""
    full, empty = OwnerProcess(directory / "full"), OwnerProcess(directory / "empty")
    try:
        print(f"{label}: opened in {full.opened}, peak {full.mib('VmHWM')} MiB; empty store: {empty.opened}")
        compare("  while the index is built", full, empty)
        elapsed_s = full.await_index()
        print(f"  index ready {elapsed_s:.0f} s later; {full.mib('VmRSS')} MiB, peak {full.mib('VmHWM')} MiB")
        compare("  with the index", full, empty)
    finally:
        full.close()
        empty.close()


def compare(when: str, full: OwnerProcess, empty: OwnerProcess) -> None:
    durations = [(full.time_operations(100), empty.time_operations(100)) for _ in range(ROUNDS)]
    parts = []
    for label in durations[0][0]:
        full_ms, empty_ms = (statistics.median(pair[side][label] for pair in durations) for side in (0, 1))
        parts.append(f"{label} {full_ms:.2f} ms, {full_ms / empty_ms:.2f} times an empty store's")
    print(f"{when}, 100 jobs each: {'; '.join(parts)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the number of finished jobs")
    parser.add_argument("--compact", action="store_true", help="then compact the store and measure it again")
    parser.add_argument("--dir", default="/var/tmp", help="a directory on the disk to measure")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="belay-bench-", dir=args.dir) as name,
        journal_site(Path(name), concurrency=100),
    ):
        directory, store = Path(name), Path(name, "full", "store")
        print(f"journal in {args.dir}, {os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}", flush=True)
        make_history(store, core=args.jobs - args.jobs // 10, extended=args.jobs // 10)
        compare_with_empty(directory, f"{args.jobs:,} finished jobs, never compacted")
        if args.compact:
            call_command("belay_journal", "compact", str(store), validated_filesystem=True, stdout=StringIO())
            compare_with_empty(directory, f"{args.jobs:,} finished jobs, compacted")


if __name__ == "__main__":
    main()
