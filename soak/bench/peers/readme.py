"""Write the README's headline figures."""

from __future__ import annotations

import re
import statistics
import textwrap
from typing import NamedTuple

from soak.bench.figures import replace_figures
from soak.bench.peers.comparisons import PLAIN, STEPS, TYPICAL
from soak.bench.peers.deployment import DISTANCE_MS, DISTANT, PERSISTENT
from soak.bench.peers.results import Results
from soak.bench.peers.scenarios import BRIDGE_CONCURRENCY
from soak.bench.peers.systems import ASYNCPG, BELAY, BRIDGE, CELERY, DBOS, TWO_PROCESSES, System
from soak.bench.site import ROOT

PATH = ROOT / "README.md"


class Headline(NamedTuple):
    """A row of the table. ``variant`` is the end of the labels of its cases."""

    title: str
    scenario: str
    variant: str
    ours: System
    peer: System


HEADLINES = (
    Headline(
        "Jobs that use the ORM, the cache and logging", TYPICAL.scenario, TYPICAL.variant, BELAY, CELERY
    ),
    Headline("The same with `--processes 2`", TYPICAL.scenario, TYPICAL.variant, TWO_PROCESSES, CELERY),
    Headline("No-op jobs", PLAIN.scenario, PLAIN.variant, BELAY, ASYNCPG),
    Headline("No-op steps", STEPS.scenario, STEPS.variant, BELAY, DBOS),
    Headline(
        f"Short Celery tasks, {max(BRIDGE_CONCURRENCY)} at a time",
        "bridge",
        f"{PERSISTENT}, concurrency {max(BRIDGE_CONCURRENCY)}",
        BRIDGE,
        CELERY,
    ),
)


def render(results: Results, readme: str) -> str:
    """Return the README with its figures replaced, or removed if a measurement is missing."""
    return replace_figures(readme, "soak.bench.peers: rates", _describe_rates(results))


def _describe_rates(results: Results) -> str:
    rows, counts = [], list[int]()
    for row in HEADLINES:
        samples = [
            results.values(row.scenario, system.name + distance + row.variant, "rate")
            for distance in ("", DISTANT)
            for system in (row.ours, row.peer)
        ]
        if not all(samples):
            return ""
        counts += map(len, samples)
        near, peer_near, far, peer_far = map(statistics.median, samples)
        rows.append(
            f"| {row.title} | {round(near, -1):,.0f} | {row.peer.name} "
            f"| {near / peer_near:.2f} | {far / peer_far:.2f} |\n"
        )
    cores = re.findall(r"\d+ cores", results.scenarios[PLAIN.scenario]["setup"]["Machine"])[0]
    count = f"at least {min(counts)}" if max(counts) > min(counts) else min(counts)
    introduction = (
        f"Each system ran one worker, which shared {cores} with PostgreSQL and Redis. All kept their connections open. "
        "A ratio is our rate divided by the peer's, "
        f"first with those servers local and then {DISTANCE_MS} ms away. "
        + (f"These are medians of {count} runs." if min(counts) > 1 else "These are the results of one run.")
    )
    header = (
        f"| Workload | Per second, local | Peer | Ratio, local | Ratio at {DISTANCE_MS} ms |\n"
        "|---|---|---|---|---|\n"
    )
    return f"{textwrap.fill(introduction, 120, break_on_hyphens=False)}\n\n{header}{''.join(rows)}\n"
