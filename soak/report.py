"""Format the results of a soak test as Markdown."""

from __future__ import annotations

import os
import platform
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import datetime

from soak.driver.checks import CONTRACT_CHECKS, CheckResult, describe_violations
from soak.driver.repeats import count_repeats
from soak.driver.rows import Snapshot
from soak.plan import Plan


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The parameters, timings and events of a completed run."""

    storage: str
    seed: int
    plan: Plan
    command: str
    started_at: datetime
    elapsed_s: float
    drain_s: float
    outages: Sequence[float]
    events: Mapping[str, int]
    kills: int
    starts: int
    notes: tuple[str, ...] = ()


def format_report(run: Run, snapshot: Snapshot, results: list[CheckResult]) -> str:
    passed = sum(result.passed for result in results[:CONTRACT_CHECKS])
    lines = [
        f"# Soak test on {run.storage.partition(' ')[0]}: {passed} of {CONTRACT_CHECKS} contract checks passed",
        "",
        f"Date: {run.started_at:%Y-%m-%d}, minutes: {run.elapsed_s / 60:.1f}, "
        f"jobs: {len(snapshot.jobs):,}, kills: {run.kills:,}.",
        "",
        "```",
        run.command,
        "```",
        "",
        f"{run.storage}; Python {platform.python_version()}, {platform.system()}, {os.cpu_count()} CPUs; "
        f"seed {run.seed}.",
        "",
        *_table("Check", "Items checked", "Result"),
    ]
    for index, result in enumerate(results):
        name = result.name if index < CONTRACT_CHECKS else f"{result.name} (additional)"
        failure = f"violations: {len(result.violations)}" if result.checked else "no data"
        status = "passed" if result.passed else f"**failed ({failure})**"
        lines.append(f"| {name} | {result.checked:,} | {status} |")
    if violations := list(describe_violations(results)):
        lines += ["", "## Violations", "", *(f"- {violation}" for violation in violations)]
    lines += ["", "## Events", "", *_table("Event", "Count")]
    lines += [f"| {event} | {times:,} |" for event, times in sorted(run.events.items())]
    lines += [f"| Worker started | {run.starts:,} |"]
    if run.outages:
        lines += [
            "",
            f"Outages: {len(run.outages)}, in total: {sum(run.outages):.0f} s, longest: {max(run.outages):.0f} s.",
        ]
    lines += ["", f"Waited {run.drain_s:.0f} s for jobs to finish after the faults stopped.", *run.notes]
    lines += ["", "## Jobs", "", *_table("Kind", "State", "Jobs")]
    states = Counter((job.kind, job.state) for job in snapshot.jobs.values())
    lines += [f"| {kind} | {state} | {count:,} |" for (kind, state), count in sorted(states.items())]
    repeats = count_repeats(snapshot)
    executions = sum(effect.body is not None for effect in snapshot.effects)
    lines += ["", f"Step and job executions: {executions:,}, repeats: {repeats.total():,}."]
    if repeats:
        lines += ["", *_table("Fault before the repeat", "Repeats")]
        lines += [f"| {label} | {times:,} |" for label, times in repeats.most_common()]
    lines += ["", "## Plan", "", *_table("Parameter", "Value")]
    lines += [f"| {field.name} | {getattr(run.plan, field.name):g} |" for field in fields(run.plan)]
    return "\n".join([*lines, ""])


def _table(*headings: str) -> list[str]:
    return [f"| {' | '.join(headings)} |", f"|{'---|' * len(headings)}"]
