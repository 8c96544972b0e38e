"""Compare the cost of a message near the 10,000th with its cost near the 100th, in a job that continues.

The job runs in this process, so the figures include sending, receiving, replying and reading the reply. For
messages that are sent one at a time, they also include a resume and a sweep.

With --memory, measure a worker process's memory with 1,000 and 10,000 open conversations instead.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from soak.bench.idle import children
from soak.bench.served import journal_site
from soak.bench.site import add_postgres_option, bench_site, start_worker

#: The number of messages that each job receives before it continues, and that each sample covers.
TURNS = 100
#: The worker's slots for --memory. A run waits in place only while another slot is free.
CONCURRENCY = 100
#: The number of conversations that open together, and how many of those get further turns.
GROUP, LONG_PER_GROUP = 200, 20
#: The turns that such a conversation gets before it parks.
HISTORY_TURNS = 5
TIMEOUT_S = 120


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


def send_to_each(rooms: Sequence[str]) -> list[Any]:
    from soak.bench.jobs import open_chat

    return [open_chat.using(unique=room).send("Hello", input={}) for room in rooms]


def read_replies(receipts: Sequence[Any]) -> list[str]:
    return [receipt.reply(timeout=TIMEOUT_S) for receipt in receipts]


def wait_until_parked(rooms: Sequence[str]) -> None:
    from django_belay import client

    deadline = time.monotonic() + TIMEOUT_S
    for room in rooms:
        while (handle := client.find(room)) is None or handle.state != "awaiting":
            if time.monotonic() > deadline:
                raise TimeoutError(f"The conversation {room} did not park.")
            time.sleep(0.01)


def open_group(rooms: Sequence[str]) -> int:
    """Start conversations, continue some of them, and return how many waited in place."""
    long = rooms[:LONG_PER_GROUP]
    read_replies(send_to_each([*rooms, *list(long) * (HISTORY_TURNS - 1)]))
    wait_until_parked(long)
    # The first message resumes the job. The same run gets the second only if it has waited in place.
    first, second = read_replies(send_to_each(long)), read_replies(send_to_each(long))
    return sum(before == after for before, after in zip(first, second, strict=True))


def read_status(pid: int, name: str) -> int:
    """Return a number from a process's status file, where sizes are in KiB."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


def measure_memory(chats: int) -> None:
    """Print a worker process's memory with a tenth of the conversations open, and with all of them."""
    rooms, sizes, waited = [f"room:{number}" for number in range(chats)], [], 0
    with ExitStack() as stack:
        worker = stack.enter_context(start_worker("-v0", "--processes=1", "--concurrency", str(CONCURRENCY)))
        stack.callback(worker.terminate)
        for start, end in itertools.pairwise((0, chats // 10, chats)):
            groups = [rooms[first : min(first + GROUP, end)] for first in range(start, end, GROUP)]
            waited += sum(map(open_group, groups))
            wait_until_parked(rooms[max(end - 3 * GROUP, 0) : end])
            [pid] = children(worker.pid)
            sizes.append(read_status(pid, "VmRSS") / 1024)
            print(
                f"{end:,} open conversations, of which {waited:,} waited in place: {sizes[-1]:.1f} MiB RSS, "
                f"peak {read_status(pid, 'VmHWM') / 1024:.1f} MiB, {read_status(pid, 'Threads')} threads "
                f"(process {pid})",
                flush=True,
            )
    print(f"RSS ratio {sizes[1] / sizes[0]:.2f} (load {os.getloadavg()[0]:.1f})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--storage", choices=["postgres", "journal"], default="postgres")
    parser.add_argument("--messages", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--memory", action="store_true", help="measure memory instead of time")
    parser.add_argument("--chats", type=int, default=10_000, help="the open conversations for --memory")
    parser.add_argument("--dir", help="where to create the journal")
    add_postgres_option(parser)
    args = parser.parse_args()
    slots = CONCURRENCY if args.memory else 1
    with ExitStack() as stack:
        if args.storage == "journal":
            directory = stack.enter_context(tempfile.TemporaryDirectory(dir=args.dir))
            stack.enter_context(journal_site(Path(directory), "sync", slots))
        else:
            stack.enter_context(
                bench_site("belay_bench_messages", {"QUEUES": {"bench": slots}}, force=args.postgres)
            )
        if args.memory:
            measure_memory(args.chats)
        else:
            compare(args.messages, args.rounds)


if __name__ == "__main__":
    main()
