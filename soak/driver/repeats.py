"""Match each repeated step or job execution with a fault that hit the worker of the execution before it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple

from .rows import CRASH, Effect, Fault, Snapshot

UNEXPLAINED: Final = "None"
#: How long other threads may still claim jobs after a job has announced that it kills their process.
CRASH_S: Final = 0.5


class Repeat(NamedTuple):
    """Two consecutive executions of a step or job, and the fault that interrupted the first, if any."""

    first: Effect
    second: Effect
    fault: Fault | None


def find_repeats(snapshot: Snapshot) -> Iterator[Repeat]:
    executions = defaultdict(list)
    for effect in snapshot.effects:
        if effect.body is not None:
            executions[effect.job_id, effect.body].append(effect)
    for effects in executions.values():
        # A run that lost its lease may record its effect after the next run does.
        for first, second in pairwise(sorted(effects, key=lambda effect: effect.claimed_at)):
            causes = (fault for fault in snapshot.faults if _explains(fault, first, second))
            yield Repeat(
                first, second, min(causes, key=lambda fault: (-fault.end, fault.start), default=None)
            )


def list_crashes(effects: list[Effect]) -> Iterator[Fault]:
    """Yield a fault for each job that killed its own process."""
    for effect in effects:
        if effect.step == CRASH:
            start, workers = effect.started_at, frozenset({str(effect.worker)})
            yield Fault("Worker process killed by a job", start, start + CRASH_S, workers)


def _explains(fault: Fault, first: Effect, second: Effect) -> bool:
    """Return whether a fault hit the first execution's worker between that job's claim and the repeat."""
    has_hit = fault.workers is None or first.worker is None or first.worker in fault.workers
    return has_hit and first.claimed_at <= fault.end and fault.start <= second.started_at


def check_repeats(snapshot: Snapshot) -> tuple[int, list[str]]:
    """Check that a fault explains every repeat."""
    return len(snapshot.effects), [
        f"job {first.job_id} repeated {first.body!r} in attempt {second.attempt}, although no fault hit "
        f"worker {first.worker}, which ran it in attempt {first.attempt}"
        for first, second, fault in find_repeats(snapshot)
        if fault is None
    ]


def count_repeats(snapshot: Snapshot) -> Counter[str]:
    """Count the repeats by their fault. Of several, the one that ended last counts, and a kill never ends."""
    return Counter(fault.label if fault else UNEXPLAINED for _, _, fault in find_repeats(snapshot))
