"""Generate the contract's soak workload (§10) in waves.

A wave has jobs of every kind except child jobs and scheduled jobs, which the workers create.
"""

from __future__ import annotations

import random
from typing import Final

from .rows import NewJob

CRON_NAME: Final = "soak-cron"
CRON_KIND: Final = "Soak.Cron"
SIGNAL: Final = "go"
BUDGET_MICROS: Final = 500_000


def make_wave(number: int, rng: random.Random) -> list[list[NewJob]]:
    """Return the jobs of one wave, grouped by the transaction that inserts them."""
    n, k, failures = rng.randrange(1, 100), rng.randrange(1, 6), rng.randrange(3)
    values = [rng.randrange(1, 1000) for _ in range(rng.randrange(1, 6))]
    return [
        [
            NewJob(
                kind="Soak.Step", queue="default", max_attempts=15, input={"n": n, "k": k, "f": failures},
                expected=n * k + k * (k + 1) // 2,
            ),
            NewJob(
                kind="Soak.Parent", queue="default", max_attempts=15, input={"vs": values},
                expected=sorted(2 * value for value in values),
            ),
            NewJob(
                kind="Soak.Awaiter", queue="default", max_attempts=50, expected={"wave": number, "pre": 1},
            ),
            NewJob(
                kind="Soak.Budget", queue="default", max_attempts=15, budget_usd_micros=BUDGET_MICROS, expected=3,
            ),
        ],
        [
            NewJob(
                kind="Soak.FlowStep", queue="flow", max_attempts=15, workflow_id=f"soak-{number}", wf_name=name,
                wf_deps=deps, expected=name,
            )
            for name, deps in (("a", ()), ("b", ("a",)), ("c", ("b",)))
        ],
        # These four jobs share a unique key, so only one should be inserted.
        [
            NewJob(
                kind="Soak.Uni", queue="default", max_attempts=15, unique_key=f"soak-uni-{number}", expected=1,
            )
        ] * 4,
    ]  # fmt: skip


def signal_payload(number: int) -> dict[str, int]:
    """Return the signal payload for the awaiting job of a wave."""
    return {"wave": number}
