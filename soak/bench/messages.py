"""Compare the cost of a message near the 10,000th with its cost near the 100th, in a job that continues.

The job runs in this process, so the figures include sending, receiving, replying and reading the reply. For
messages that are sent one at a time, they also include a resume and a sweep.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from soak.bench.served import journal_site
from soak.bench.site import add_postgres_option, bench_site

#: The number of messages that each job receives before it continues, and that each sample covers.
TURNS = 100


def converse(room: str, first: int, batch: int) -> float:
    """Send ``TURNS`` messages, run the job after each batch, and return the seconds per message."""
    from django_belay.testing import drain
    from soak.bench.jobs import echo

    chat, started = echo.using(unique=room), time.perf_counter()
    for start in range(first, first + TURNS, batch):
        numbers = list(range(start, start + batch))
        receipts = [chat.send(number, key=str(number), input={"turns": TURNS}) for number in numbers]
        drain(queue="bench")
        assert [receipt.reply(timeout=0) for receipt in receipts] == numbers
    return (time.perf_counter() - started) / TURNS


def compare(messages: int, rounds: int) -> None:
    numbers: defaultdict[str, Iterator[int]] = defaultdict(lambda: itertools.count(0, TURNS))

    def sample(room: str, batch: int = TURNS) -> float:
        return converse(room, next(numbers[room]), batch)

    for _ in range(messages // TURNS):
        sample("old")
    for label, batch in (("queued", TURNS), ("one at a time", 1)):
        # Alternate with new conversations, so that a change in the machine's load affects both alike.
        pairs = []
        for number in range(rounds):
            sample(room := f"{label}:{number}")
            pairs.append((sample(room, batch), sample("old", batch)))
        for count, samples in zip((TURNS, messages), zip(*pairs, strict=True), strict=True):
            print(f"{label}, after {count:,}: {1 / statistics.median(samples):,.0f} messages/s")
        ratio = statistics.median(old / young for young, old in pairs)
        print(f"{label}: time ratio {ratio:.2f} (load {os.getloadavg()[0]:.1f})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--storage", choices=["postgres", "journal"], default="postgres")
    parser.add_argument("--messages", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--dir", help="where to create the journal")
    add_postgres_option(parser)
    args = parser.parse_args()
    with ExitStack() as stack:
        if args.storage == "journal":
            directory = stack.enter_context(tempfile.TemporaryDirectory(dir=args.dir))
            stack.enter_context(journal_site(Path(directory), "sync", 1))
        else:
            stack.enter_context(
                bench_site("belay_bench_messages", {"QUEUES": {"bench": 1}}, force=args.postgres)
            )
        compare(args.messages, args.rounds)


if __name__ == "__main__":
    main()
