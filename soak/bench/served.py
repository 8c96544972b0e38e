"""How fast jobs run on a journal that an owner serves to a worker and to this process.

Run: ``python -m soak.bench.served [roundtrip] [latency] [drain] [million] [--durability write|sync] [--dir PATH]``.
Beside each figure stands a raw one of the same run: an echo through a Unix socket, a bare write and fsync,
an empty store. ``million`` takes some minutes and runs when it is named.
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
def journal_site(directory: Path, durability: str, concurrency: int) -> Iterator[None]:
    """Django set up on a journal in a fresh directory; whoever serves it at the end is ended."""
    options = {"directory": str(directory / "belay"), "durability": durability, "validated_filesystem": True}
    storage = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(directory / "db.sqlite3")}
    os.environ["DJANGO_SETTINGS_MODULE"] = "soak.bench.settings"
    os.environ["BELAY_BENCH_DATABASE"] = json.dumps(database)
    os.environ["BELAY_BENCH_OPTIONS"] = json.dumps({"QUEUES": {QUEUE: concurrency}, "STORAGE": storage})
    import django

    django.setup()
    try:
        yield
    finally:
        _end_owner(directory / "belay")


def _end_owner(directory: Path) -> None:
    from django_belay.storage.journal.rpc.directory import JournalDirectory

    if (pid := JournalDirectory(directory).find_owner()) is not None:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


def timed(operation: Callable[[], Any], count: int) -> list[float]:
    """Milliseconds of each call, ascending."""
    taken = []
    for _ in range(count):
        begin = time.perf_counter()
        operation()
        taken.append(1000 * (time.perf_counter() - begin))
    return sorted(taken)


def told(taken: list[float]) -> str:
    return f"p50 {statistics.median(taken):.3f} ms, p99 {taken[int(0.99 * len(taken))]:.3f} ms"


# -- a client's read ---------------------------------------------------------------------


def echo(count: int) -> list[float]:
    """A hundred bytes through a Unix socket and back, another process at the other end."""
    here, there = socket.socketpair()
    if (child := os.fork()) == 0:
        here.close()
        while data := there.recv(4096):
            there.sendall(data)
        os._exit(0)
    there.close()

    def once() -> None:
        here.sendall(b"x" * 100)
        here.recv(4096)

    taken = timed(once, count)
    here.close()
    os.waitpid(child, 0)
    return taken


def roundtrip(count: int) -> None:
    from django_belay.db import storage_for_client
    from soak.bench.jobs import noop

    job = noop.enqueue()
    storage = storage_for_client().storage
    raw, ours = echo(count), timed(lambda: storage.get_run_status(job.id), count)
    ratio = statistics.median(ours) / statistics.median(raw)
    print(f"read round trip: {told(ours)}; a bare echo {told(raw)}: {ratio:.1f} times")
    job.cancel("measured")


# -- from an enqueueing to the start -------------------------------------------------------


def raw_writes(directory: Path, durability: str, count: int = 200) -> list[float]:
    """A record's worth appended, and synced where the journal does."""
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
            time.sleep(random.uniform(0.1, 0.7))  # past the hot cadence: the worker is idle again
        taken = sorted(1000 * handle.result(timeout=60) for handle in handles)
    finally:
        worker.terminate()
        worker.wait(timeout=30)
    raw = raw_writes(directory, durability)
    print(f"enqueue to start, {durability}: {told(taken)}; a bare write {told(raw)}")


# -- a backlog ------------------------------------------------------------------------------


def drain(directory: Path, durability: str, jobs: int, concurrency: int) -> None:
    from django_belay.db import storage_for_client
    from django_belay.storage.base import JobFilter
    from soak.bench.jobs import noop

    ids = {one.job_id for one in noop.enqueue_many([{}] * jobs).inserted}
    worker = start_worker(
        "--until-empty", "--queue", f"{QUEUE}={concurrency}", "--concurrency", str(concurrency)
    )
    assert worker.wait(timeout=600) == 0
    found = storage_for_client().storage.list_jobs(JobFilter(kind=noop.kind), limit=2 * jobs)
    rows = [row for row in found if row.id in ids and row.state == "succeeded"]
    assert len(rows) == jobs, (len(rows), jobs)
    begin = min(row.started_at for row in rows if row.started_at)
    end = max(row.finished_at for row in rows if row.finished_at)
    rate = jobs / (end - begin).total_seconds()
    raw = 1000 / statistics.median(raw_writes(directory, durability))
    print(f"drain of {jobs:,}, {durability}: {rate:,.0f} jobs/s; bare writes one by one {raw:,.0f}/s")


# -- a long history --------------------------------------------------------------------------


class Owned:
    """A directory with a process that serves it, watched from here."""

    def __init__(self, directory: Path) -> None:
        from django_belay.storage.journal.rpc.client import RemoteStore
        from django_belay.storage.journal.rpc.connector import Connector
        from django_belay.storage.journal.rpc.directory import JournalDirectory

        self.place = JournalDirectory(directory)
        begin = time.perf_counter()
        self.process = subprocess.Popen(
            [sys.executable, "-m", "django", "belay_journal", "serve", str(directory)],
            cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        while not self.place.has_owner():
            assert self.process.poll() is None
            time.sleep(0.01)
        self.opened = (
            f"{time.perf_counter() - begin:.1f} s, {self.cpu_s():.1f} of CPU, {self.mib('VmRSS')} MiB"
        )
        self.store = RemoteStore(Connector(self.place, start=None), timeout_s=60.0)

    def mib(self, name: str) -> int:
        """``VmRSS`` now, or ``VmHWM``, the most there ever was."""
        lines = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) // 1024 for line in lines if line.startswith(name))

    def cpu_s(self) -> float:
        """Seconds of the processor so far."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def await_index(self) -> float:
        """Seconds until the inspection index is there."""
        begin = time.perf_counter()
        generation, _ = self.store.durable_sequence()
        while self._index_generation() != generation:
            time.sleep(0.1)
        return time.perf_counter() - begin

    def _index_generation(self) -> str | None:
        from django_belay.storage.journal.index.statements import statement

        with closing(sqlite3.connect(f"file:{self.place.index}?mode=ro", uri=True)) as index:
            try:
                row = index.execute(statement("read_mark")).fetchone()
            except sqlite3.OperationalError:  # not there yet
                return None
        return None if row is None else row[2]

    def work(self, jobs: int) -> dict[str, float]:
        """Milliseconds of an insertion, a claim and an end of so many jobs."""
        taken: dict[str, float] = {}
        now = datetime.now(UTC)

        def take(what: str, operation: Callable[[], T]) -> T:
            begin = time.perf_counter()
            answer = operation()
            taken[what] = 1000 * (time.perf_counter() - begin)
            return answer

        new = [NewJob(kind="k", queue=QUEUE)] * jobs
        take("insert", lambda: self.store.insert_jobs(new, now=now))
        round_ = ClaimRound(leased_by="bench", lease_until=now + timedelta(minutes=1))
        demands = [Demand(queue=QUEUE, take=jobs)]
        claimed = take("claim", lambda: self.store.claim(round_, demands=demands, now=now)).jobs
        assert len(claimed) == jobs
        acks = [Ack(lease=Lease.from_job(job), outcome=Succeeded(None)) for job in claimed]
        take("end", lambda: self.store.ack_group(acks, now=now))
        return taken

    def close(self) -> None:
        self.store.close()
        self.process.terminate()
        self.process.wait(timeout=60)


def million(directory: Path, jobs: int) -> None:
    from soak.bench.history import make_history

    begin = time.perf_counter()
    make_history(directory / "full" / "store", core=jobs - jobs // 10, extended=jobs // 10)
    print(f"{jobs:,} finished jobs, a tenth of them extended, made in {time.perf_counter() - begin:.0f} s")
    beside_empty(directory, f"{jobs:,} finished jobs, never compacted")
    begin = time.perf_counter()
    call_command(
        "belay_journal",
        "compact",
        str(directory / "full" / "store"),
        validated_filesystem=True,
        stdout=StringIO(),
    )
    print(f"compacted at rest in {time.perf_counter() - begin:.0f} s")
    beside_empty(directory, f"{jobs:,} finished jobs, compacted")


def beside_empty(directory: Path, what: str) -> None:
    """Open a store, and do the same there and on an empty one by turns."""
    full, empty = Owned(directory / "full"), Owned(directory / "empty")
    try:
        print(
            f"{what}: served after {full.opened}, {full.mib('VmHWM')} at most; an empty store after {empty.opened}"
        )
        compare("  while the index is built", full, empty)
        took_s = full.await_index()
        print(f"  index there {took_s:.0f} s later; {full.mib('VmRSS')} MiB, {full.mib('VmHWM')} at most")
        compare("  then", full, empty)
    finally:
        full.close()
        empty.close()


def compare(when: str, full: Owned, empty: Owned, rounds: int = 60) -> None:
    taken = [(full.work(100), empty.work(100)) for _ in range(rounds)]
    told = []
    for what in taken[0][0]:
        ours, its = (statistics.median(pair[side][what] for pair in taken) for side in (0, 1))
        told.append(f"{what} {ours:.2f} ms, {ours / its:.2f} times an empty store's")
    print(f"{when}, 100 jobs each: {'; '.join(told)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", nargs="*", choices=["roundtrip", "latency", "drain", "million"], default=[])
    parser.add_argument("--durability", choices=["write", "sync"], default="sync")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="on the disk to measure")
    parser.add_argument("--jobs", type=int, default=20_000, help="of the backlog")
    parser.add_argument("--history", type=int, default=1_000_000, help="finished jobs of million")
    parser.add_argument("--sent", type=int, default=200, help="jobs sent one by one")
    parser.add_argument("--concurrency", type=int, default=100)
    given = parser.parse_args()
    wanted = given.what or ["roundtrip", "latency", "drain"]
    with (
        tempfile.TemporaryDirectory(prefix="belay-bench-", dir=given.dir) as name,
        journal_site(Path(name), given.durability, given.concurrency),
    ):
        print(f"journal in {given.dir}, {os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}")
        if "roundtrip" in wanted:
            roundtrip(2_000)
        if "latency" in wanted:
            latency(Path(name), given.durability, given.sent)
        if "drain" in wanted:
            drain(Path(name), given.durability, given.jobs, given.concurrency)
        if "million" in wanted:
            million(Path(name), given.history)


if __name__ == "__main__":
    main()
