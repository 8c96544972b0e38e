"""Measure the latency of a journal that is accessed through its owner.

Each result has a baseline from the same run: a Unix socket echo, a raw write or an empty store.
The "million" benchmark takes several minutes and runs only on request.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import socket
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from io import StringIO
from pathlib import Path
from typing import Any, TypeVar

from django.core.management import call_command

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import Ack, ClaimRound, Demand
from soak.bench.site import ROOT, start_worker

QUEUE = "bench"
T = TypeVar("T")


@contextmanager
def journal_site(
    directory: Path, durability: str, concurrency: int, settings: str = "soak.bench.settings"
) -> Iterator[None]:
    """Set up Django with a new journal, and stop the journal owner on exit."""
    options = {"directory": str(directory / "belay"), "durability": durability, "validated_filesystem": True}
    storage = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(directory / "db.sqlite3")}
    os.environ["DJANGO_SETTINGS_MODULE"] = settings
    os.environ["BELAY_BENCH_DATABASE"] = json.dumps(database)
    os.environ["BELAY_BENCH_OPTIONS"] = json.dumps({"QUEUES": {QUEUE: concurrency}, "STORAGE": storage})
    import django

    django.setup()
    try:
        yield
    finally:
        _stop_owner(directory / "belay")


def _stop_owner(directory: Path) -> None:
    from django_belay.storage.journal.rpc.directory import JournalDirectory

    if (pid := JournalDirectory(directory).find_owner()) is not None:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
        while JournalDirectory(directory).is_locked():  # The caller is about to delete its files.
            time.sleep(0.05)


def timed(operation: Callable[[], Any], count: int) -> list[float]:
    """Return the duration of each call in milliseconds, in ascending order."""
    durations = []
    for _ in range(count):
        begin = time.perf_counter()
        operation()
        durations.append(1000 * (time.perf_counter() - begin))
    return sorted(durations)


def format_percentiles(durations: list[float]) -> str:
    return f"p50 {statistics.median(durations):.3f} ms, p99 {durations[int(0.99 * len(durations))]:.3f} ms"


def echo(count: int) -> list[float]:
    """Time round trips of 100 bytes to another process over a Unix socket."""
    client, server = socket.socketpair()
    if (child := os.fork()) == 0:
        client.close()
        while data := server.recv(4096):
            server.sendall(data)
        os._exit(0)
    server.close()

    def once() -> None:
        client.sendall(b"x" * 100)
        client.recv(4096)

    durations = timed(once, count)
    client.close()
    os.waitpid(child, 0)
    return durations


def roundtrip(count: int) -> None:
    from django_belay.db import storage_for_client
    from soak.bench.jobs import noop

    job = noop.enqueue()
    storage = storage_for_client().storage
    raw, reads = echo(count), timed(lambda: storage.get_run_status(job.id), count)
    ratio = statistics.median(reads) / statistics.median(raw)
    print(
        f"read round trip: {format_percentiles(reads)}; raw echo {format_percentiles(raw)}; ratio {ratio:.1f}"
    )
    job.cancel("measured")


def raw_writes(directory: Path, durability: str, count: int = 200) -> list[float]:
    """Time raw appends of the size of a record, syncing each if the journal would."""
    with (directory / "raw").open("wb", buffering=0) as file:

        def once() -> None:
            file.write(b"x" * 300)
            if durability == "sync":
                os.fdatasync(file.fileno())

        return timed(once, count)


def latency(directory: Path, durability: str, jobs: int) -> None:
    from soak.bench.jobs import noop, started

    worker = start_worker("--queue", f"{QUEUE}=10")
    try:
        noop.enqueue().result(timeout=60)
        handles = []
        for _ in range(jobs):
            handles.append(started.enqueue(sent_at=time.time()))
            time.sleep(random.uniform(0.1, 0.7))  # Let the worker return to its idle polling rate.
        durations = sorted(1000 * handle.result(timeout=60) for handle in handles)
    finally:
        worker.terminate()
        worker.wait(timeout=30)
    raw = raw_writes(directory, durability)
    print(
        f"enqueue to start, {durability}: {format_percentiles(durations)}; raw write {format_percentiles(raw)}"
    )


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


def million(directory: Path, jobs: int) -> None:
    from soak.bench.history import make_history

    begin = time.perf_counter()
    make_history(directory / "full" / "store", core=jobs - jobs // 10, extended=jobs // 10)
    print(f"Created {jobs:,} finished jobs (10% extended) in {time.perf_counter() - begin:.0f} s.")
    compare_with_empty(directory, f"{jobs:,} finished jobs, never compacted")
    begin = time.perf_counter()
    call_command(
        "belay_journal",
        "compact",
        str(directory / "full" / "store"),
        validated_filesystem=True,
        stdout=StringIO(),
    )
    print(f"Compacted offline in {time.perf_counter() - begin:.0f} s.")
    compare_with_empty(directory, f"{jobs:,} finished jobs, compacted")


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


def compare(when: str, full: OwnerProcess, empty: OwnerProcess, rounds: int = 60) -> None:
    durations = [(full.time_operations(100), empty.time_operations(100)) for _ in range(rounds)]
    parts = []
    for label in durations[0][0]:
        full_ms, empty_ms = (statistics.median(pair[side][label] for pair in durations) for side in (0, 1))
        parts.append(f"{label} {full_ms:.2f} ms, {full_ms / empty_ms:.2f} times an empty store's")
    print(f"{when}, 100 jobs each: {'; '.join(parts)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("benchmarks", nargs="+", choices=["roundtrip", "latency", "million"])
    parser.add_argument("--durability", choices=["write", "sync"], default="sync")
    parser.add_argument(
        "--dir", type=Path, default=Path("/var/tmp"), help="a directory on the disk to measure"
    )
    parser.add_argument("--history", type=int, default=1_000_000, help="the number of jobs for 'million'")
    parser.add_argument("--sent", type=int, default=200, help="the number of jobs for 'latency'")
    args = parser.parse_args()
    selected = args.benchmarks
    with (
        tempfile.TemporaryDirectory(prefix="belay-bench-", dir=args.dir) as name,
        journal_site(Path(name), args.durability, concurrency=100),
    ):
        print(f"journal in {args.dir}, {os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}")
        if "roundtrip" in selected:
            roundtrip(2_000)
        if "latency" in selected:
            latency(Path(name), args.durability, args.sent)
        if "million" in selected:
            million(Path(name), args.history)


if __name__ == "__main__":
    main()
