"""The workload and checks for debounced and serial jobs, compensations and a deployment.

The jobs are in ``soak/worker/changes.py``.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

from .checks import LEASE_EXPIRED, Check, Findings
from .features import KEYED_QUEUE, QUEUE, check_each, of_kind
from .rows import Effect, Job, NewJob, Snapshot
from .values import read_value

ITEMS: Final = 3
EDITS: Final = 5
#: Jobs of different waves share these keys. With fewer, a key would fall behind while killed jobs hold it.
ACCOUNTS: Final = 6
CHECKOUTS: Final = 40


def _make(kind: str, queue: str, **arguments: Any) -> NewJob:
    return NewJob(kind=kind, queue=queue, max_attempts=25, input=arguments, expected=None)


def make_wave(rng: random.Random) -> list[NewJob]:
    """Return the jobs of one wave. An edit comes before, during or after the debounced job of the one before."""
    return [
        _make("Soak.Editor", KEYED_QUEUE, pauses=[rng.choice((0, 0.1, 0.4, 0.8)) for _ in range(EDITS)]),
        *(_make("Soak.Poster", KEYED_QUEUE, account=f"account-{rng.randrange(ACCOUNTS)}") for _ in range(2)),
        _make("Soak.Traveller", QUEUE, outcome=rng.choice(("succeeded", "failed", "cancelled")), items=ITEMS),
    ]


def make_checkouts(rng: random.Random, deploy_at: float) -> list[NewJob]:
    """Return jobs that wake twice around the time of the deployment, before and after the code that it changes."""
    times = ([deploy_at + rng.uniform(-10, 10), deploy_at + rng.uniform(10, 15)] for _ in range(CHECKOUTS))
    return [_make("Soak.Checkout", QUEUE, wake_at=wake_at) for wake_at in times]


def _list_first_runs(effects: list[Effect]) -> list[Effect]:
    """Return the first execution of each step, in the order in which they started."""
    first: dict[tuple[int, str], Effect] = {}
    for effect in sorted(effects, key=lambda effect: effect.started_at):
        first.setdefault((effect.job_id, effect.step), effect)
    return list(first.values())


def _group_by_key(snapshot: Snapshot, *kinds: str) -> defaultdict[str, list[Effect]]:
    """Return the "open" and "close" effects of each key, in order."""
    ids, keys = {job.id for job in of_kind(snapshot, *kinds)}, defaultdict(list)
    for effect in _list_first_runs([effect for effect in snapshot.effects if effect.job_id in ids]):
        keys[effect.step.split()[1]].append(effect)
    return keys


def _find_overlaps(keys: dict[str, list[Effect]]) -> Iterator[str]:
    for key, effects in keys.items():
        holder = None
        for effect in effects:
            is_opening = effect.step.startswith("open ")
            if is_opening and holder is not None:
                yield f"job {effect.job_id} started while job {holder} held the key {key}"
            holder = effect.job_id if is_opening else None


def _debounce(snapshot: Snapshot) -> Findings:
    """Check that a job indexed each editor's last version, and that no two overlapped.

    Only the editors whose calls were merged count as checked.
    """
    keys = _group_by_key(snapshot, "Soak.Reindex")
    violations, merged = list(_find_overlaps(keys)), 0
    for editor in of_kind(snapshot, "Soak.Editor"):
        ids = dict.fromkeys(effect.job_id for effect in keys[str(editor.id)])
        versions = [read_value(snapshot.jobs[job_id].result) for job_id in ids]
        merged += len(versions) < 2 * EDITS
        if versions[-1:] != [EDITS]:
            violations.append(f"job {editor.id} made {EDITS} versions, but {versions} were indexed")
    return merged, violations


def _serial(snapshot: Snapshot) -> Findings:
    """Check that the jobs of a key ran one at a time, and each poster's in the order in which it enqueued them."""
    keys = _group_by_key(snapshot, "Soak.Entry", "Soak.FailedEntry")
    posted = defaultdict(list)
    for effects in keys.values():
        for effect in effects:
            verb, _, poster, number = effect.step.split()
            if verb == "close":
                posted[int(poster)].append((effect.job_id, int(number)))
    posters, violations = of_kind(snapshot, "Soak.Poster"), list(_find_overlaps(keys))
    for job in posters:
        entries = posted[job.id]
        numbers = [number for _, number in entries]
        # An attempt that raised an exception may repeat its enqueues.
        may_repeat = any(error.get("error") != LEASE_EXPIRED for error in job.errors)
        if entries != sorted(entries) or (numbers[-3:] if may_repeat else numbers) != [0, 1, 2]:
            violations.append(f"the entries of job {job.id} ran as {entries}")
    return len(posters), violations


def _compensations(snapshot: Snapshot) -> Findings:
    """Check that a saga's compensations ran after its steps, newest first, unless it succeeded."""

    def check(job: Job, effects: list[Effect]) -> Iterator[str]:
        expected = [f"book {item}" for item in range(ITEMS)]
        if job.state != "succeeded":
            expected += [f"undo {item}" for item in reversed(range(ITEMS))]
        if (names := [effect.step for effect in _list_first_runs(effects)]) != expected:
            yield f"is {job.state} after {names}"

    return check_each(
        of_kind(snapshot, "Soak.Saga", "Soak.FailedSaga", "Soak.CancelledSaga"), snapshot, check
    )


def _deployment(snapshot: Snapshot) -> Findings:
    """Check that a checkout was screened if and only if the new release charged it.

    Only the jobs that the old release started and the new one finished count as checked.
    """
    screened = {effect.job_id for effect in snapshot.effects if effect.step == "screen"}
    violations, spanning = [], 0
    for job in of_kind(snapshot, "Soak.Checkout"):
        reserved_by, charged_by, finished_by = read_value(job.result) or (0, 0, 0)
        spanning += (reserved_by, finished_by) == (1, 2)
        if (charged_by == 2) != (job.id in screened):
            violations.append(
                f"release {charged_by} charged job {job.id}, and screened is {job.id in screened}"
            )
    return spanning, violations


CHECKS: Final[dict[str, Check]] = {
    "debounce": _debounce,
    "serial": _serial,
    "compensations": _compensations,
    "deployment": _deployment,
}
