"""Compare the time to run workflows of several shapes with the time to run as many independent jobs.

A ratio that grows with the count indicates a superlinear cost.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Mapping

import psycopg

from soak.bench.site import add_postgres_option, bench_site, time_drain

#: Maps each member's name to the names of its dependencies.
Shape = Mapping[str, list[str]]

CHAIN = 10
WIDTH = 100
DEPS = 3


def chains(count: int) -> Shape:
    """Return independent chains of ten members."""
    return {f"m{n}": [] if n % CHAIN == 0 else [f"m{n - 1}"] for n in range(count)}


def layers(count: int) -> Shape:
    """Return layers of 100 members, each of which depends on three members of the previous layer."""
    return {f"m{n}": _layer_dependencies(n) for n in range(count)}


def _layer_dependencies(n: int) -> list[str]:
    layer, index = divmod(n, WIDTH)
    return [f"m{(layer - 1) * WIDTH + (index + shift) % WIDTH}" for shift in range(DEPS)] if layer else []


def fan(count: int) -> Shape:
    """Return a workflow that fans out from its first member and joins at its last."""
    middle = [f"m{n}" for n in range(1, count - 1)]
    return {"m0": [], **{name: ["m0"] for name in middle}, "last": middle}


def pairs(count: int) -> Shape:
    """Return independent chains of two members, so that half of the members start in the held state."""
    half = count // 2
    return {**{f"a{n}": [] for n in range(half)}, **{f"b{n}": [f"a{n}"] for n in range(half)}}


SHAPES: Mapping[str, Callable[[int], Shape]] = {
    "chains": chains,
    "layers": layers,
    "fan": fan,
    "pairs": pairs,
}
NAMES = [*SHAPES, "batch", "children"]


def truncate_tables(dsn: str) -> None:
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("TRUNCATE belay_jobs, belay_steps, belay_signals")


def enqueue_workflow(shape: Shape) -> float:
    """Enqueue a workflow and return the elapsed seconds."""
    from django_belay import workflows
    from soak.bench.jobs import child

    before = time.perf_counter()
    flow = workflows.Workflow()
    for n, (name, deps) in enumerate(shape.items()):
        flow.add(name, child, n, deps=deps)
    flow.enqueue()
    return time.perf_counter() - before


def enqueue_batch(count: int) -> float:
    """Enqueue a batch of ``count`` jobs, including its callback, and return the elapsed seconds."""
    from django_belay import Batch
    from soak.bench.jobs import noop

    before = time.perf_counter()
    batch = Batch(noop)
    batch.add_many(noop, [{}] * (count - 1))
    batch.enqueue()
    return time.perf_counter() - before


def enqueue_parent(count: int) -> float:
    """Enqueue a parent that makes ``count`` jobs with its children, and return the elapsed seconds."""
    from soak.bench.jobs import parent

    before = time.perf_counter()
    parent.enqueue(count=count - 1)
    return time.perf_counter() - before


def enqueue(name: str, count: int) -> float:
    if name in SHAPES:
        return enqueue_workflow(SHAPES[name](count))
    return enqueue_batch(count) if name == "batch" else enqueue_parent(count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--counts", type=int, nargs="*", default=[1_000, 10_000])
    parser.add_argument("--shapes", nargs="*", choices=NAMES, default=NAMES)
    parser.add_argument("--processes", type=int, default=1)
    add_postgres_option(parser)
    args = parser.parse_args()
    options = {"QUEUES": {"bench": 100}, "LEASE_TTL": 30}
    with bench_site("belay_bench_workflows", options, force=args.postgres) as dsn:
        from soak.bench.jobs import child

        for count in args.counts:
            truncate_tables(dsn)
            child.enqueue_many({"n": n} for n in range(count))
            baseline_s = time_drain(dsn, count, processes=args.processes)
            print(f"{count:,} independent jobs {baseline_s:.2f} s")
            for name in args.shapes:
                truncate_tables(dsn)
                inserted = enqueue(name, count)
                elapsed = time_drain(dsn, count, processes=args.processes)
                print(
                    f"{count:,} members, {name}: inserted in {inserted:.2f} s, drained in {elapsed:.2f} s, "
                    f"{elapsed / count * 1000:.2f} ms per job, ratio {elapsed / baseline_s:.2f} "
                    f"(load {os.getloadavg()[0]:.1f})",
                    flush=True,
                )


if __name__ == "__main__":
    main()
