"""Measure an enqueue on the journal with and without a row in the outbox of a SQLite database.

The variants take turns in one process. The baseline omits the row, as most writes do with deferred transactions.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from django.core.management import call_command
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from soak.bench.served import QUEUE, journal_site


def measure(call: Callable[[], object], count: int, owner: int) -> tuple[float, float]:
    """Return the elapsed time per call and the CPU time of this process and the owner, in milliseconds."""

    def read_cpu() -> float:
        ticks = Path(f"/proc/{owner}/stat").read_text().rpartition(")")[2].split()[11:13]
        return time.process_time() + sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")

    began, cpu = time.perf_counter(), read_cpu()
    for _ in range(count):
        call()
    return 1000 * (time.perf_counter() - began) / count, 1000 * (read_cpu() - cpu) / count


def compare(directory: Path, *, rounds: int, count: int) -> None:
    from django_belay import client
    from django_belay.db.outbox.client import Outbox
    from django_belay.storage.journal.rpc.directory import JournalDirectory

    enqueue: Callable[[], object] = partial(client.enqueue_job, "bench.other", {"number": 1}, queue=QUEUE)
    variants: dict[str, tuple[Callable[[], AbstractContextManager[Any]], Callable[[], object]]] = {
        "without a row": (partial(patch.object, Outbox, "_add_applied", lambda *_: None), enqueue),
        "outside atomic()": (nullcontext, enqueue),
        "inside atomic()": (nullcontext, transaction.atomic(enqueue)),
    }
    enqueue()
    owner = JournalDirectory(directory / "belay").find_owner()
    assert owner is not None
    samples: dict[str, list[tuple[float, float]]] = {name: [] for name in variants}
    for _ in range(rounds):
        for name, (context, call) in variants.items():
            with context():
                samples[name].append(measure(call, count, owner))
    for name, (context, call) in variants.items():
        with context(), CaptureQueriesContext(connection) as queries:
            call()
        pairs = list(zip(samples[name], samples["without a row"], strict=True))
        elapsed, cpu = (
            f"{statistics.median(one[n] for one, _ in pairs):.2f} ms "
            f"({statistics.median(one[n] / baseline[n] for one, baseline in pairs):.1f}x)"
            for n in (0, 1)
        )
        print(f"{name:17} elapsed {elapsed}, CPU {cpu}, {len(queries)} statements")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dir", help="A directory on the disk to measure.")
    parser.add_argument("--durability", choices=["write", "sync"], default="sync")
    parser.add_argument("--journal-mode", choices=["delete", "wal"], default="delete", help="SQLite's mode.")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--count", type=int, default=200, help="The number of calls in a round.")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=options.dir) as name,
        journal_site(Path(name), options.durability, concurrency=1),
    ):
        connection.close()
        connection.settings_dict["OPTIONS"]["transaction_mode"] = "IMMEDIATE"
        call_command("migrate", verbosity=0)
        if options.journal_mode == "wal":
            connection.cursor().execute("PRAGMA journal_mode = wal")
        compare(Path(name), rounds=options.rounds, count=options.count)


if __name__ == "__main__":
    main()
