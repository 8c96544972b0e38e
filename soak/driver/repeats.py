"""Match each repeated step or job execution with a fault that hit the worker of the execution before it.

- A kill hits one worker. So does ``SIGTERM``, or a kill of the supervisor, but only if the worker is still running
  after ``SHUTDOWN_GRACE``. A job that kills its own process hits only that process.
- A fault of PostgreSQL or of the network hits all workers while it lasts. Half-open connections hit the workers that
  had them.
- The loss of the journal's owner explains a repeat only if the job timed out and there was no owner for at least half
  of the run.
- A slow network explains no repeat.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final, NamedTuple

from .rows import CRASH, Effect, Fault, Snapshot

#: The kinds whose runs can record another effect while a step is unfinished.
CONCURRENT_KINDS: Final = ("Soak.AsyncRace",)
UNEXPLAINED: Final = "No fault"
#: How long other threads may still claim jobs after a job has announced that it kills their process.
CRASH_S: Final = 0.5

#: A start and an end, as Unix times.
Period = tuple[float, float]


class Repeat(NamedTuple):
    """Two consecutive executions of a step or job, and the fault that interrupted the first, if any."""

    first: Effect
    second: Effect
    fault: Fault | None


def find_repeats(snapshot: Snapshot) -> Iterator[Repeat]:
    by_job = defaultdict(list)
    # A run that lost its lease may record its effect after the next run does.
    for effect in sorted(snapshot.effects, key=lambda effect: (effect.claimed_at, effect.started_at)):
        by_job[effect.job_id].append(effect)
    for job_id, effects in by_job.items():
        is_concurrent = job_id in snapshot.jobs and snapshot.jobs[job_id].kind in CONCURRENT_KINDS
        latest: dict[str | None, int] = {}
        for index, effect in enumerate(effects):
            if effect.body is not None and effect.body in latest:
                first, *later = effects[latest[effect.body] : index + 1]
                yield Repeat(first, effect, _find_fault(snapshot.faults, first, later, is_concurrent))
            latest[effect.body] = index


def _find_fault(faults: list[Fault], first: Effect, later: list[Effect], is_concurrent: bool) -> Fault | None:
    """Return a fault that hit an execution's worker between the job's claim and its next run.

    No fault explains a repeat in the same run. If the run had moved past the step, the fault must have lost the
    step's record. Of several faults, the one that ended last counts, and a kill never ends.
    """
    next_run = next((effect for effect in later if effect.claimed_at != first.claimed_at), None)
    if next_run is None:
        return None
    if next_run is not later[0] and not is_concurrent:
        faults = [fault for fault in faults if fault.loses_writes and fault.start <= later[0].started_at]
    causes = (
        fault
        for fault in faults
        if fault.workers is None or first.worker is None or first.worker in fault.workers
        if fault.job_id is None or (fault.job_id, fault.start) == (first.job_id, first.claimed_at)
        if first.claimed_at <= fault.end and fault.start <= next_run.started_at
    )
    return min(causes, key=lambda fault: (-fault.end, fault.start), default=None)


def list_crashes(effects: list[Effect]) -> Iterator[Fault]:
    """Yield a fault for each job that killed its own process."""
    for effect in effects:
        if effect.step == CRASH:
            start, workers = effect.started_at, frozenset({str(effect.worker)})
            yield Fault("Worker process killed by a job", start, start + CRASH_S, workers)


def list_timeouts(snapshot: Snapshot, *, during: Sequence[Period] | None = None) -> Iterator[Fault]:
    """Yield a fault for the last run of each attempt that timed out.

    Runs are known only by their effects. If the last run recorded none, the latest run that did takes its place.

    Args:
        during: Include only the runs that spent at least half of their time in these periods.
    """
    timed_out_at: dict[tuple[int | None, int], float] = {
        (job.id, error["attempt"]): datetime.fromisoformat(error["at"]).timestamp()
        for job in snapshot.jobs.values()
        for error in job.errors
        if error.get("type") == "django_belay.exceptions.Timeout"
    }
    # An attempt has several runs if the job parks or snoozes.
    effects = sorted(snapshot.effects, key=lambda effect: effect.claimed_at)
    last_effects = {(effect.job_id, effect.claimed_id, effect.attempt): effect for effect in effects}
    for effect in last_effects.values():
        start, end = effect.claimed_at, timed_out_at.get((effect.claimed_id, effect.attempt))
        if end is None:
            continue
        if during is None or _sum_overlaps((start, end), during) >= (end - start) / 2:
            yield Fault("Job timed out", start, start, job_id=effect.job_id)


def _sum_overlaps(period: Period, others: Sequence[Period]) -> float:
    return sum(max(min(period[1], end) - max(period[0], start), 0) for start, end in others)


def check_repeats(snapshot: Snapshot) -> tuple[int, list[str]]:
    """Check that a fault explains every repeat."""
    return len(snapshot.effects), [
        f"job {first.job_id} repeated {first.body!r} in attempt {second.attempt}, although no fault "
        f"interrupted it in attempt {first.attempt} on worker {first.worker}"
        for first, second, fault in find_repeats(snapshot)
        if fault is None
    ]


def count_repeats(snapshot: Snapshot) -> Counter[str]:
    """Count the repeats by their fault."""
    return Counter(fault.label if fault else UNEXPLAINED for _, _, fault in find_repeats(snapshot))
