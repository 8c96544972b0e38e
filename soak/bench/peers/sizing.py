"""Derive the sizing guide from the results. Advice is left out if its measurements are missing."""

from __future__ import annotations

import statistics
from collections.abc import Iterator

from soak.bench.peers.drivers.probe import IO_WAIT_S
from soak.bench.peers.results import Results
from soak.bench.peers.scenarios import PROCESSES, SCENARIOS
from soak.bench.peers.systems import BELAY


def advice(results: Results) -> Iterator[str]:
    yield from _processes(results)
    yield from _database(results)


def _by_processes(results: Results, metric: str) -> dict[int, float]:
    summaries = {count: results.summary("scaling-io", str(count), metric) for count in PROCESSES}
    return {count: summary.value for count, summary in summaries.items() if summary}


def _processes(results: Results) -> Iterator[str]:
    if rates := _by_processes(results, "rate"):
        ideal = SCENARIOS["scaling-io"].cases["1"].concurrency / IO_WAIT_S
        shares = {count: rate / (count * ideal) for count, rate in rates.items()}
        linear = max(count for count, share in shares.items() if share >= 0.85 * max(shares.values()))
        highest = max(rates.values())
        yield (
            "**Concurrency.** For jobs that wait on I/O, multiply the jobs per second by a job's duration to get "
            f"the total concurrency, then add at least {max(0, 1 / shares[linear] - 1):.0%} for overhead. This held up to "
            f"{rates[linear]:,.0f} jobs/s with `--processes {linear}`."
            + (f" The highest rate was {highest:,.0f} jobs/s." if highest > rates[linear] else "")
        )
    one, two = (results.summary(name, BELAY.name) for name in ("drain-100", "drain-2x100"))
    if one and two:
        yield (
            f"**Processes.** No-op jobs ran at {one.value:,.0f} jobs/s in one process, and at {two.value:,.0f} "
            "jobs/s in two. Add processes for CPU-bound work only while there are idle cores."
        )
    if len(memory := _by_processes(results, "total_pss")) > 1:
        slope, intercept = statistics.linear_regression(list(memory), list(memory.values()))
        yield (
            f"**Memory.** Allow {intercept:.0f} MiB per worker plus {slope:.0f} MiB per worker process, "
            "and add your project's own memory use to each, or once with "
            "[`--preload`](../how-to/workers.md#load-the-project-once)."
        )
    if connections := _by_processes(results, "connections"):
        count = max(connections)
        yield (
            f"**Connections.** A worker with `--processes {count}` held {connections[count]:.0f} connections, "
            f"or {connections[count] / count:.1f} per process. Jobs that use the ORM need more, so set "
            "`max_connections` from the [upper limits](../how-to/workers.md#the-connection-budget)."
        )


def _database(results: Results) -> Iterator[str]:
    minutes, ran, pruned, rows, sizes = (
        results.values("sustained", BELAY.name, metric)
        for metric in ("minute", "ran", "pruned", "rows", "table_mib")
    )
    if len(minutes) > 1:
        middle = len(minutes) // 2 - 1
        seconds = 60 * (minutes[-1] - minutes[middle])
        yield (
            f"**Continuous load.** In the second half of the run, one worker ran {(ran[-1] - ran[middle]) / seconds:,.0f} "
            f"jobs/s and pruned {(pruned[-1] - pruned[middle]) / seconds:,.0f} jobs/s. The table went from "
            f"{sizes[middle]:,.0f} to {sizes[-1]:,.0f} MiB. Its size stays bounded only if pruning keeps up over time."
        )
        per_job = max(sizes) * 2**20 / max(rows)
        yield (
            f"**Disk.** A stored job took about {per_job:,.0f} bytes, including indexes and free space. At 100 jobs/s, "
            f"the default retention of one day needs {per_job * 100 * 86_400 / 2**30:.1f} GiB, plus inputs, results and steps."
        )
