"""Measure appends, syncs, recovery and compaction of the journal's files, without RPC or a worker."""

from __future__ import annotations

import argparse
import os
import queue
import shutil
import statistics
import struct
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files.compaction import compact, make_throttle
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.recovery import recover
from django_belay.storage.journal.format.definition import define_job
from django_belay.storage.journal.format.event_v1 import Finished, Inserted, JobEvent, Started
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.format.payloads import encode_payload
from django_belay.storage.journal.format.record import pack_record
from django_belay.storage.journal.state.store_state import StoreState

BATCH = 64
DEFINITION = define_job(
    worker_key="shop.send_receipt", args={"order_id": 42, "note": "thanks"}, max_attempts=5
)


def job_events(number: int, order: int, now: int) -> list[JobEvent]:
    """Return the events of a typical job, which is inserted, started and completed."""
    job_id = struct.pack(">QQ", number + 1, 7)
    return [
        Inserted(job_id=job_id, at=now, definition=DEFINITION, eligible_at=now, availability_order=order),
        Started(job_id=job_id, expected_revision=1, at=now, attempt=1, cycle_token=1),
        Finished(
            job_id=job_id, expected_revision=2, at=now, diagnostic=None, disposition=0,
            execution_token=2, next_attempt=None, next_due_at=None, outcome=0,
        ),
    ]  # fmt: skip


def new_store(parent: str, name: str, **options: object) -> Journal:
    path = os.path.join(parent, name)
    shutil.rmtree(path, ignore_errors=True)
    create_store(path, now_ms=1, retention=INFINITY, validated_filesystem=True)
    return open_journal(path, JournalOptions(validated_filesystem=True, **options))  # type: ignore[arg-type]


def timed(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def bench_append(parent: str, jobs: int) -> None:
    events = [event for number in range(jobs) for event in job_events(number, number + 1, 1000 + number)]
    for writer in ("inline", "subprocess"):
        journal = new_store(parent, f"append-{writer}", durability="write", writer=writer)

        def run(journal: Journal = journal) -> None:
            for start in range(0, len(events), BATCH):
                journal.append(events[start : start + BATCH])

        elapsed = timed(run)
        rate = len(events) / elapsed
        journal.close()
        print(f"append, no fsync, batches of {BATCH}, {writer}: {rate:,.0f} mutations/s")
    payload = bytes(150)
    fd = os.open(os.path.join(parent, "bare"), os.O_RDWR | os.O_CREAT | os.O_TRUNC)

    def bare() -> None:
        for start in range(1, len(events), BATCH):
            os.write(fd, b"".join(pack_record(8, 1, start + step, payload) for step in range(BATCH)))

    print(f"  baseline (pack, checksum and write): {len(events) / timed(bare):,.0f} records/s")
    os.close(fd)


CLIENTS = 64
ROUNDS = 6
ROUND_S = 0.5


class Appender:
    """Insert one job per request from one thread, many threads, or a loop that serves many clients."""

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.count = 0
        self._durable: queue.SimpleQueue[int] = queue.SimpleQueue()

    def next_insert(self, state: StoreState) -> list[JobEvent]:
        self.count += 1
        return job_events(self.count, state.next_order, 5)[:1]

    def run_serially(self, seconds: float) -> None:
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            with self.journal.lock:
                sequence = self.journal.submit(self.next_insert(self.journal.state))
            self.journal.wait(sequence)

    def threads(self, seconds: float) -> None:
        threads = [threading.Thread(target=self.run_serially, args=(seconds,)) for _ in range(CLIENTS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def loop(self, seconds: float) -> None:
        """Simulate clients on one thread. Each submits a new record as soon as its last is durable."""
        unsubscribe = self.journal.subscribe(lambda through, error: self._durable.put(through))
        pending = deque(self.journal.submit(self.next_insert(self.journal.state)) for _ in range(CLIENTS))
        end = time.perf_counter() + seconds
        while pending:
            through = self._durable.get()
            while pending and pending[0] <= through:
                pending.popleft()
                if time.perf_counter() < end:
                    pending.append(self.journal.submit(self.next_insert(self.journal.state)))
        unsubscribe()


def bench_sync(parent: str) -> None:
    """Measure synced appends. Disk speed fluctuates, so measure the baseline before and after each round."""
    fd = os.open(os.path.join(parent, "single"), os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    kind, schema, payload = encode_payload(job_events(0, 1, 5)[0])
    data = pack_record(kind, schema, 1, payload)
    blocking = Appender(new_store(parent, "sync", durability="sync", writer="subprocess"))
    subscribed = Appender(new_store(parent, "sync-loop", durability="sync", writer="subprocess"))
    variants = {
        "one appender, through the writer process": (blocking, blocking.run_serially),
        f"{CLIENTS} threads": (blocking, blocking.threads),
        f"a loop for {CLIENTS} clients": (subscribed, subscribed.loop),
    }
    ratios: dict[str, list[tuple[float, float, float]]] = {name: [] for name in variants}
    for _ in range(ROUNDS):
        for name, (appender, run) in variants.items():
            before = single_rate(fd, data)
            count_before, cpu, start = appender.count, time.process_time(), time.perf_counter()
            run(ROUND_S)
            count = appender.count - count_before
            rate = count / (time.perf_counter() - start)
            single = (before + single_rate(fd, data)) / 2
            ratios[name].append((rate / single, rate, (time.process_time() - cpu) / count * 1e6))
    os.close(fd)
    for appender in (blocking, subscribed):
        appender.journal.close()
    for name, samples in ratios.items():
        ratio, rate, cpu_us = (statistics.median(values) for values in zip(*samples, strict=True))
        print(
            f"sync, {name}: {ratio:.1f}x the rate of one fsync per record; "
            f"{rate:,.0f} records/s, {cpu_us:.0f} us of CPU per record"
        )


def single_rate(fd: int, data: bytes) -> float:
    count, start = 0, time.perf_counter()
    while time.perf_counter() - start < ROUND_S / 2:
        os.write(fd, data)
        os.fsync(fd)
        count += 1
    return count / (time.perf_counter() - start)


def bench_recovery(parent: str, jobs: int) -> None:
    journal = new_store(parent, "recovery", durability="write", writer="inline")
    for start in range(0, jobs, 21):
        batch = [
            e for number in range(start, min(start + 21, jobs)) for e in job_events(number, number + 1, 1000)
        ]
        journal.append(batch)
    path = journal.path
    journal.close()
    start_s = time.perf_counter()
    with acquire(path) as ownership:
        recovered = recover(ownership)
    elapsed = time.perf_counter() - start_s
    print(f"recovery of {recovered.records:,} mutations: {recovered.records / elapsed:,.0f}/s")
    recovered.close()


def bench_compaction(parent: str, jobs: int) -> None:
    journal = new_store(parent, "compaction", durability="write", writer="subprocess")
    for start in range(0, jobs, 21):
        journal.append([e for n in range(start, min(start + 21, jobs)) for e in job_events(n, n + 1, 1000)])
    number = jobs

    def append_for(seconds: float, stop: Callable[[], bool] = lambda: False) -> float:
        nonlocal number
        start_s, done = time.perf_counter(), 0
        while time.perf_counter() - start_s < seconds and not stop():
            try:
                journal.append(job_events(number, journal.state.next_order, 1000))
            except JournalError as error:
                if error.refusal != "mutation_not_admitted":
                    raise
                break  # Compaction began switching epochs after the last check.
            number += 1
            done += 3
        return done / (time.perf_counter() - start_s)

    before = append_for(2.0)
    report: list[object] = []

    def work() -> None:
        report.append(compact(journal, now_ms=2000, retention=INFINITY, throttle=make_throttle(0.25)))

    thread = threading.Thread(target=work)
    start_s = time.perf_counter()
    thread.start()

    def should_stop() -> bool:
        return not thread.is_alive() or not journal.accepts_writes

    first, closed_s = number, 0.0
    while thread.is_alive():
        append_for(0.5, should_stop)
        closed = time.perf_counter()
        while thread.is_alive() and not journal.accepts_writes:
            time.sleep(0.001)
            closed_s = time.perf_counter() - closed
    thread.join()
    elapsed = time.perf_counter() - start_s
    during = (number - first) * 3 / elapsed
    print(
        f"compaction of {jobs:,} finished jobs: {elapsed:.1f} s; appends {during:,.0f}/s, "
        f"baseline {before:,.0f}/s, ratio {during / before:.2f}; "
        f"writes rejected for {1000 * closed_s:.0f} ms"
    )
    job_count = len(journal.state.jobs)
    growth = peak_growth(lambda: compact(journal, now_ms=2000, retention=INFINITY))
    print(
        f"  peak memory of compaction: {growth / job_count:,.0f} bytes per job, {growth / 1e6:.1f} MB in total"
    )
    path = journal.path
    journal.close()
    start_s = time.perf_counter()
    with acquire(path) as ownership:
        recovered = recover(ownership)
    elapsed = time.perf_counter() - start_s
    print(f"recovery of {recovered.records:,} compacted records: {recovered.records / elapsed:,.0f}/s")
    recovered.close()


def peak_growth(work: Callable[[], object]) -> int:
    """Run ``work`` and return the largest sampled increase in resident memory, in bytes."""
    before = peak = rss_bytes()
    stop = threading.Event()

    def sample() -> None:
        nonlocal peak
        while not stop.wait(0.02):
            peak = max(peak, rss_bytes())

    sampler = threading.Thread(target=sample)
    sampler.start()
    work()
    stop.set()
    sampler.join()
    return peak - before


def rss_bytes() -> int:
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "benchmarks",
        nargs="*",
        default=["append", "sync", "recovery"],
        help="any of append, sync, recovery and compaction (default: the first three)",
    )
    parser.add_argument("--dir", default=None, help="a directory on the disk to measure")
    parser.add_argument("--jobs", type=int, default=20_000)
    options = parser.parse_args()
    parent = os.path.realpath(options.dir or tempfile.mkdtemp(prefix="belay-bench-"))
    os.makedirs(parent, exist_ok=True)
    try:
        if "append" in options.benchmarks:
            bench_append(parent, options.jobs)
        if "sync" in options.benchmarks:
            bench_sync(parent)
        if "compaction" in options.benchmarks:
            bench_compaction(parent, options.jobs)
        if "recovery" in options.benchmarks:
            bench_recovery(parent, options.jobs)
    finally:
        if options.dir is None:
            shutil.rmtree(parent, ignore_errors=True)


if __name__ == "__main__":
    main()
