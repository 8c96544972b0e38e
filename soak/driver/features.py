"""The workload and checks for django_belay's features beyond the wire contract.

The jobs are in ``soak/worker/features.py``. They have their own queues, which other SDKs' workers do not serve.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any, Final, NamedTuple

from .checks import LEASE_EXPIRED, Check, Findings
from .repeats import check_repeats
from .rows import Effect, Job, NewJob, Snapshot
from .values import read_value

QUEUE: Final = "features"
#: A run waits in place only while its queue has a free slot, and on a busy machine ``QUEUE`` has none.
STAYS_QUEUE: Final = "stays"
#: The queue of the debounced and serial jobs, whose keys would otherwise fall behind on a busy machine.
KEYED_QUEUE: Final = "keyed"
#: The kinds that wait for the driver's signal.
SIGNALLED: Final = ("Soak.Race", "Soak.AsyncRace", "Soak.Gather")
ROUNDS: Final = 3
OTHER_OUTCOMES: Final = {
    "Soak.Trip": "cancelled",
    "Soak.CancelledSaga": "cancelled",
    "Soak.FailedSaga": "failed",
    "Soak.FailedEntry": "failed",
}
#: The kinds that wait in place.
LONG_KINDS: Final = ("Soak.Loop", "Soak.Conversation")
#: The most rounds of a job that waits in place.
LONG_ROUNDS: Final = 9
#: Those jobs stop this long before the faults do, because their rounds take seconds on a busy machine.
WIND_DOWN_S: Final = 10.0


def make_wave(rng: random.Random, *, has_transactions: bool, until: float) -> list[NewJob]:
    """Return the jobs of one wave.

    Args:
        has_transactions: Whether effects are rows in the jobs' database.
        until: The Unix time after which the jobs that wait in place stop early.
    """

    def make(kind: str, expected: Any = None, queue: str = QUEUE, **arguments: Any) -> NewJob:
        return NewJob(kind=kind, queue=queue, max_attempts=25, input=arguments, expected=expected)

    room = f"soak-room-{rng.getrandbits(64):x}"
    jobs = [make(kind, delays=[round(rng.uniform(0.1, 3), 2) for _ in range(3)]) for kind in SIGNALLED]
    for name in ("keyed", "plain"):
        texts = [f"{name} {index}" for index in range(4)]
        expected = {"room": room, "texts": texts}
        jobs.append(make("Soak.Sender", expected, room=room, total=8, texts=texts, use_keys=name == "keyed"))
    jobs += [make("Soak.Canceller", when_parked=when_parked) for when_parked in (False, True)]
    jobs.append(make("Soak.Dispatcher", rounds=ROUNDS))
    expected = {"room": f"{room}-long", "texts": [f"question {index}" for index in range(LONG_ROUNDS - 1)]}
    jobs.append(make("Soak.Asker", expected, STAYS_QUEUE, **expected, until=until))
    jobs.append(make("Soak.Loop", queue=STAYS_QUEUE, total=LONG_ROUNDS, until=until))
    if has_transactions:
        return [*jobs, make("Soak.Atomic", rounds=ROUNDS)]
    return [*jobs, make("Soak.AtomicStep", rounds=ROUNDS, crashes=rng.random() < 0.15)]


def split(snapshot: Snapshot) -> tuple[Snapshot, Snapshot]:
    """Return the data of the contract's workload and of this one."""
    ids = {job.id for job in snapshot.jobs.values() if job.queue in (QUEUE, STAYS_QUEUE, KEYED_QUEUE)}

    def select(is_feature: bool) -> Snapshot:
        return replace(
            snapshot,
            jobs={job_id: job for job_id, job in snapshot.jobs.items() if (job_id in ids) == is_feature},
            steps=[step for step in snapshot.steps if (step.job_id in ids) == is_feature],
            effects=[effect for effect in snapshot.effects if (effect.job_id in ids) == is_feature],
            ledger=[entry for entry in snapshot.ledger if (entry.job_id in ids) == is_feature],
        )

    return select(False), select(True)


def of_kind(snapshot: Snapshot, *kinds: str) -> list[Job]:
    return [job for job in snapshot.jobs.values() if job.kind in kinds]


def group_effects(snapshot: Snapshot) -> defaultdict[int, list[Effect]]:
    effects = defaultdict(list)
    for effect in snapshot.effects:
        effects[effect.job_id].append(effect)
    return effects


def check_each(
    jobs: list[Job], snapshot: Snapshot, check: Callable[[Job, list[Effect]], Iterator[str]]
) -> Findings:
    """Call ``check`` with each job and its effects."""
    effects = group_effects(snapshot)
    return len(jobs), [f"job {job.id} {problem}" for job in jobs for problem in check(job, effects[job.id])]


def get_named(effects: list[Effect], verb: str) -> list[str]:
    """Return the rest of each effect's name that starts with ``verb``."""
    return [effect.step.partition(" ")[2] for effect in effects if effect.step.startswith(f"{verb} ")]


def _get_last_error(job: Job) -> str:
    return str(job.errors[-1].get("error", job.errors[-1])) if job.errors else ""


def _had_to_stop_early(job: Job) -> bool:
    """Return whether a trip's cleanup job failed because a fault stopped the trip between two of its calls.

    The engine can't know that the handler undid everything then, so it reports the job. ``_cleanup()`` checks that.
    """
    is_failed = (job.kind, job.state) == ("$cleanup:Soak.Trip", "failed")
    return is_failed and "its cleanup had to stop before that call" in _get_last_error(job)


def _outcomes(snapshot: Snapshot) -> Findings:
    """Check that every job succeeded, unless it is meant to end in another state."""
    return len(snapshot.jobs), [
        f"job {job.id} ({job.kind}) is {job.state}: {_get_last_error(job):.300}"
        for job in snapshot.jobs.values()
        if job.state != OTHER_OUTCOMES.get(job.kind, "succeeded") and not _had_to_stop_early(job)
    ]


def _replays(*kinds: str) -> Check:
    """Check that every run saw the job's result, and that no losing branch acted after that."""

    def check(job: Job, effects: list[Effect]) -> Iterator[str]:
        result, seen = read_value(job.result), get_named(effects, "saw")
        if set(seen) != {result}:
            yield f"returned {result!r}, but its runs saw {seen}"
        decided_in = None
        for effect in effects:
            if decided_in is None and effect.step.startswith("saw "):
                decided_in = effect.attempt
            # Async branches overlap until the race is decided, and so may an attempt that lost its lease.
            is_decided = job.kind == "Soak.Race" or (decided_in is not None and effect.attempt >= decided_in)
            if is_decided and get_named([effect], "after") not in ([], [result]):
                yield f"ran {effect.step!r}, although {result!r} won"

    return lambda snapshot: check_each(of_kind(snapshot, *kinds), snapshot, check)


def _messages(snapshot: Snapshot) -> Findings:
    """Check that each message was received once, in its sender's order, and got its own reply."""
    rooms = defaultdict(list)
    for job in of_kind(snapshot, "Soak.Chat"):
        if isinstance(received := read_value(job.result), list):  # The other jobs continued.
            rooms[job.unique_key] += received
    senders = [entry for entry in snapshot.ledger if entry.kind == "Soak.Sender"]
    violations = []
    for entry in senders:
        received, texts = rooms[entry.expected["room"]], entry.expected["texts"]
        if [text for text in received if text in texts] != texts:
            violations.append(f"job {entry.job_id} sent {texts}, but its room received {received}")
        replies = read_value(snapshot.jobs[entry.job_id].result) or {}
        if not replies.items() <= {(text, position) for position, text in enumerate(received)}:
            violations.append(f"job {entry.job_id} got the replies {replies} for {received}")
    return len(senders), violations


def _cleanup(snapshot: Snapshot, *, by_cleanup_job: bool) -> Findings:
    """Check that each item that a cancelled trip booked was undone."""

    def check(job: Job, effects: list[Effect]) -> Iterator[str]:
        booked, undone = set(get_named(effects, "book")), set(get_named(effects, "undo"))
        if not booked or booked - undone:
            yield f"booked {sorted(booked)}, but undid {sorted(undone)}"

    followed = {job.original_id for job in of_kind(snapshot, "$cleanup:Soak.Trip")}
    trips = [job for job in of_kind(snapshot, "Soak.Trip") if (job.id in followed) == by_cleanup_job]
    return check_each(trips, snapshot, check)


def _calls(snapshot: Snapshot) -> Findings:
    """Check that each call ran one child job and returned its result."""
    children = Counter(job.parent_id for job in snapshot.jobs.values())

    def check(job: Job, effects: list[Effect]) -> Iterator[str]:
        result = read_value(job.result)
        if (children[job.id], result) != (ROUNDS, f"{sum(range(ROUNDS + 1)) / 2:.1f}"):
            yield f"returned {result!r} with {children[job.id]} children"

    return check_each(of_kind(snapshot, "Soak.Dispatcher"), snapshot, check)


def _enqueues(snapshot: Snapshot) -> Findings:
    """Check that a job that resumes enqueued each job once. Only an exception may repeat an enqueue."""
    notices = Counter(tuple(read_value(job.result) or ()) for job in of_kind(snapshot, "Soak.Notice"))

    def check(job: Job, effects: list[Effect]) -> Iterator[str]:
        counts = [notices[job.id, number + 1] for number in range(ROUNDS)]
        exceptions = sum(entry.get("error") != LEASE_EXPIRED for entry in job.errors)
        if 0 in counts or sum(counts) > ROUNDS + exceptions:
            yield f"enqueued {counts} jobs in its rounds"

    return check_each(of_kind(snapshot, "Soak.Dispatcher"), snapshot, check)


def _published(snapshot: Snapshot) -> Findings:
    """Check that a published value can be read at once, and that no replay restores an older one."""

    def check(job: Job, effects: list[Effect]) -> Iterator[str]:
        for text in get_named(effects, "saw"):
            before, value, after = map(int, text.split())
            if after < max(before, value):
                yield f"published {value} over {before}, and then read {after}"

    return check_each(of_kind(snapshot, "Soak.Dispatcher"), snapshot, check)


def _atomic(snapshot: Snapshot) -> Findings:
    """Check that the write of each step in a transaction was committed exactly once."""

    def check(job: Job, effects: list[Effect]) -> Iterator[str]:
        if (written := get_named(effects, "write")) != [str(number) for number in range(ROUNDS)]:
            yield f"committed the writes {written}"

    return check_each(of_kind(snapshot, "Soak.Atomic", "Soak.AtomicStep"), snapshot, check)


def _loops(snapshot: Snapshot) -> Findings:
    """Check that each call of a loop ran one child job and got its result."""
    children = Counter(job.parent_id for job in snapshot.jobs.values())

    def check(job: Job, effects: list[Effect]) -> Iterator[str]:
        result = read_value(job.result)
        numbers = sorted({each.number for each in _read_rounds(effects)})
        halves = [f"{number / 2:.1f}" for number in numbers if number % 3 == 0]
        if not halves or (children[job.id], result) != (len(halves), halves):
            yield f"returned {result!r} with {children[job.id]} children"

    return check_each(of_kind(snapshot, "Soak.Loop"), snapshot, check)


def _conversations(snapshot: Snapshot) -> Findings:
    """Check that one job received all of a sender's messages, once and in order, and replied to each."""
    rooms = defaultdict(list)
    for job in of_kind(snapshot, "Soak.Conversation"):
        rooms[job.unique_key].append(read_value(job.result))
    askers = [entry for entry in snapshot.ledger if entry.kind == "Soak.Asker"]
    violations = []
    for entry in askers:
        received, replies = (
            rooms[entry.expected["room"]],
            read_value(snapshot.jobs[entry.job_id].result) or {},
        )
        texts = [*entry.expected["texts"][: len(replies) - 1], "bye"]
        if received != [texts]:
            violations.append(f"job {entry.job_id} sent {texts}, but its room's jobs received {received}")
        if replies != {text: position for position, text in enumerate(texts)}:
            violations.append(f"job {entry.job_id} got the replies {replies}")
    return len(askers), violations


class _Round(NamedTuple):
    """One execution of a step of a job that waits in place. ``run`` is a token that each run makes anew."""

    number: int
    attempt: int
    pid: str
    run: str
    has_stayed: bool


def _read_rounds(effects: list[Effect]) -> list[_Round]:
    """Return the executions run by run. A run that lost its lease may record an effect after the next run."""
    runs = defaultdict(list)
    for effect in effects:
        _, number, pid, run, state = effect.step.replace(":", "").split()
        runs[run].append(_Round(int(number), effect.attempt, pid, run, state == "stayed"))
    ordered = sorted(runs.values(), key=lambda rounds: (rounds[0].attempt, rounds[0].number, len(rounds)))
    return [each for rounds in ordered for each in rounds]


def _rounds(snapshot: Snapshot) -> Findings:
    """Check that the steps ran in order, and that only an interrupted one was repeated."""

    def check(job: Job, effects: list[Effect]) -> Iterator[str]:
        rounds = _read_rounds(effects)
        if rounds and rounds[0].number:
            yield f"started with {rounds[0]}"
        for before, after in pairwise(rounds):
            # A stopping worker releases its jobs to other processes without consuming an attempt.
            may_repeat = (before.attempt, before.pid) != (after.attempt, after.pid)
            if after.number - before.number not in ((0, 1) if may_repeat else (1,)):
                yield f"ran {after} after {before}"

    return check_each(of_kind(snapshot, *LONG_KINDS), snapshot, check)


def _waited_in_place(snapshot: Snapshot) -> Findings:
    """Count the jobs that ran a step after waiting in place. Without any, the check fails."""
    effects, jobs = group_effects(snapshot), of_kind(snapshot, *LONG_KINDS)
    return sum(any(each.has_stayed for each in _read_rounds(effects[job.id])) for job in jobs), []


CHECKS: Final[dict[str, Check]] = {
    "feature-outcomes": _outcomes,
    "feature-repeats": check_repeats,
    "races": _replays("Soak.Race", "Soak.AsyncRace"),
    "concurrent-waits": _replays("Soak.Gather"),
    "messages": _messages,
    "cleanup-running": partial(_cleanup, by_cleanup_job=False),
    "cleanup-parked": partial(_cleanup, by_cleanup_job=True),
    "call": _calls,
    "enqueue-once": _enqueues,
    "publish": _published,
    "atomic-step": _atomic,
    "long-loop": _loops,
    "long-conversation": _conversations,
    "long-steps": _rounds,
    "wait-in-place": _waited_in_place,
}
