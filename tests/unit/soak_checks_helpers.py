"""Helpers that ``test_soak_checks.py`` shares with other test modules."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any

from soak.driver.rows import Effect, Job, LedgerEntry, NewJob, Snapshot, Step
from soak.driver.waves import CRON_KIND, make_wave


def valid_snapshot() -> Snapshot:
    """Return the data of two correctly processed waves and one scheduled job."""
    ids, snapshot = count(1), Snapshot(jobs={}, steps=[], effects=[], ledger=[], leases=[], releases=[])

    def add_job(job: NewJob, **overrides: Any) -> Job:
        row = Job(
            **{
                "id": next(ids), "kind": job.kind, "state": "succeeded", "attempt": 1, "errors": [],
                "max_attempts": job.max_attempts, "result": json.dumps(job.expected).encode(),
                "workflow_id": job.workflow_id, "wf_name": job.wf_name, "wf_deps": list(job.wf_deps),
                "parent_id": None, "unique_key": job.unique_key, "cron_slot": None, "spent_usd_micros": 0,
                "budget_usd_micros": job.budget_usd_micros, **overrides,
            }
        )  # fmt: skip
        snapshot.jobs[row.id] = row
        snapshot.effects.append(Effect(row.id, "body", 1))
        return row

    for number in (1, 2):
        for jobs in make_wave(number, random.Random(number)):
            for new in {(job.kind, job.wf_name): job for job in jobs}.values():
                row = add_job(new)
                snapshot.ledger.append(LedgerEntry(row.id, row.kind, new.expected))
                if row.kind == "Soak.Parent":
                    for index, value in enumerate(new.expected):
                        child = NewJob(kind="Soak.Child", queue="children", max_attempts=15, expected=value)
                        add_job(child, parent_id=row.id, unique_key=f"{row.id}/{index}")
                elif row.kind == "Soak.Step":
                    snapshot.steps.append(Step(row.id, "s1", 0))
                elif row.kind == "Soak.Budget":
                    snapshot.steps.extend(Step(row.id, f"b{n}", 200_000) for n in (1, 2, 3))
                    errors = [{"error": "budget_exceeded"}]
                    snapshot.jobs[row.id] = replace(
                        row, state="failed", errors=errors, spent_usd_micros=600_000
                    )
    add_job(NewJob(kind=CRON_KIND, queue="default", max_attempts=5, expected=None), cron_slot="12:00")
    return snapshot


def change(kind: str, **fields: Any) -> Callable[[Snapshot], object]:
    """Return a function that changes the first job of a kind."""

    def apply(snapshot: Snapshot) -> None:
        job = next(job for job in snapshot.jobs.values() if job.kind == kind)
        snapshot.jobs[job.id] = replace(job, **fields)

    return apply


def remove(kind: str) -> Callable[[Snapshot], object]:
    return lambda snapshot: snapshot.jobs.pop(
        next(job.id for job in snapshot.jobs.values() if job.kind == kind)
    )


def duplicate(kind: str) -> Callable[[Snapshot], object]:
    """Return a function that duplicates the first job of a kind."""

    def apply(snapshot: Snapshot) -> None:
        job = next(job for job in snapshot.jobs.values() if job.kind == kind)
        snapshot.jobs[10_000] = replace(job, id=10_000)

    return apply


def remove_effects(kind: str) -> Callable[[Snapshot], object]:
    """Return a function that removes the recorded executions of all jobs of a kind."""
    return lambda snapshot: snapshot.effects.__setitem__(
        slice(None), [effect for effect in snapshot.effects if snapshot.jobs[effect.job_id].kind != kind]
    )
