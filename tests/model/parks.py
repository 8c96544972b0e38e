"""A model of jobs that park while their signal is being delivered (§7, §8.1).

Each test supplies the jobs, sends and freezes, all for one signal name. There are no timeouts and no
sweeper, so a lost wake-up is never repaired. A move is one statement of a transaction, whose writes become
visible when it commits.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from django_belay.contract import names, transition
from django_belay.contract.actions import Freeze, Subject, Unfreeze
from django_belay.contract.outcome import Awaiting, Changes, apply_outcome
from django_belay.contract.state import State
from tests.model import locks
from tests.model.locks import NO_LOCKS, Locks

START: Final = datetime(2030, 1, 1, tzinfo=UTC)
NAME: Final = "go"


class Job(NamedTuple):
    """A job that waits for a series of signals, each newer than the previous one.

    Attributes:
        last_signal_at: The timestamp of the last signal that the job received.
        action: The action of the open transaction on this job, ``parks`` or ``unfreezes``.
        signal_found: Whether that transaction found the signal after acquiring its locks.
    """

    id: int
    explicit: str | None = None
    workflow_id: str | None = None
    waits: int = 1
    freezes: int = 0
    state: State = "ready"
    await_scope: str | None = None
    last_signal_at: datetime | None = None
    action: str | None = None
    signal_found: bool | None = None

    @property
    def scopes(self) -> tuple[str, ...]:
        return names.read_scopes(self.id, self.workflow_id, self.explicit)

    @property
    def park(self) -> Awaiting:
        return Awaiting(
            scope=self.scopes[0], name=NAME, read_scopes=self.scopes, newer_than=self.last_signal_at
        )


class Send(NamedTuple):
    """The delivery of a signal.

    Attributes:
        joined: Whether the signal is committed in the caller's transaction, before any job is woken.
        waiting_ids: The jobs that the delivery found waiting.
    """

    number: int
    scope: str
    joined: bool = False
    written: bool = False
    waiting_ids: frozenset[int] | None = None
    is_done: bool = False

    @property
    def holder(self) -> str:
        return f"send {self.number}"


class World(NamedTuple):
    jobs: tuple[Job, ...]
    sends: tuple[Send, ...]
    signals: frozenset[tuple[str, datetime]] = frozenset()
    locks: Locks = NO_LOCKS


@dataclass(frozen=True, slots=True, kw_only=True)
class Parks:
    """The protocol, with switches that each remove one safeguard.

    Attributes:
        locks_to_park: Whether a parking job locks every scope that it reads, instead of only the first.
        locks_to_send: Whether a delivery locks its scope.
        locks_first: Whether a delivery acquires that lock before it reads the waiting jobs.
        in_order: Whether locks are acquired in sorted order.
        rechecks: Whether a parking job checks for its signal again after acquiring its locks.
    """

    locks_to_park: bool = True
    locks_to_send: bool = True
    locks_first: bool = True
    in_order: bool = True
    rechecks: bool = True

    def moves(self, world: World) -> Iterator[tuple[str, World]]:
        for job in world.jobs:
            yield from self._advance(world, job)
        for send in world.sends:
            if not send.is_done:
                yield from self._send(world, send)

    def _advance(self, world: World, job: Job) -> Iterator[tuple[str, World]]:
        if job.action is not None:
            yield from self._write(world, job)
            return
        if job.state == "ready":
            yield _run(world, job)
        if job.state == "paused":
            yield f"an operator unfreezes job {job.id}", _with_job(world, job, action="unfreezes")
        elif job.freezes and job.state in Freeze.states:
            scope = job.await_scope if job.state == "awaiting" else None
            yield (
                f"an operator freezes job {job.id}",
                _with_job(world, job, state="paused", await_scope=scope, freezes=job.freezes - 1),
            )

    def _write(self, world: World, job: Job) -> Iterator[tuple[str, World]]:
        """Advance a park or unfreeze transaction, which locks, checks for the signal and then writes."""
        holder = f"job {job.id}"
        wanted = [names.scope_lock(scope) for scope in (job.scopes if self.locks_to_park else job.scopes[:1])]
        lock = locks.next_needed(sorted(wanted) if self.in_order else wanted, world.locks, holder)
        if lock is not None:
            if (held := locks.acquire(world.locks, lock, holder)) is not None:
                yield f"{holder} {job.action}: has the lock {lock}", world._replace(locks=held)
        elif job.signal_found is None:
            signal_found = self.rechecks and _has_signal(world, job)
            line = f"{holder} {job.action}: finds {'its' if signal_found else 'no'} signal"
            yield line, _with_job(world, job, signal_found=signal_found)
        else:
            changes = _changes(job)
            after = _with_job(world, job, state=changes.state, action=None, signal_found=None)
            if not changes.keep_await:
                after = _with_job(after, after.jobs[job.id - 1], await_scope=changes.await_scope)
            yield f"{holder} is {changes.state}", after._replace(locks=locks.release(world.locks, holder))

    def _send(self, world: World, send: Send) -> Iterator[tuple[str, World]]:
        if send.joined and not send.written:
            yield (
                f"{send.holder}: the caller commits it",
                _with_send(_with_signal(world, send), send, written=True),
            )
            return
        wanted = [names.scope_lock(send.scope)] if self.locks_to_send else []
        lock = locks.next_needed(wanted, world.locks, send.holder)
        if lock is not None and (self.locks_first or send.waiting_ids is not None):
            if (held := locks.acquire(world.locks, lock, send.holder)) is not None:
                yield f"{send.holder}: has the lock {lock}", world._replace(locks=held)
        elif send.waiting_ids is None:
            waiting_ids = frozenset(job.id for job in world.jobs if _waits_for(job, send.scope))
            yield (
                f"{send.holder}: sees {set(waiting_ids) or 'no job'} waiting",
                _with_send(world, send, waiting_ids=waiting_ids),
            )
        else:
            after = world if send.written else _with_signal(world, send)
            for job in after.jobs:
                if job.id in send.waiting_ids and _waits_for(job, send.scope):
                    changes = transition.wake(START)
                    after = _with_job(after, job, state=changes.state, await_scope=changes.await_scope)
            after = after._replace(locks=locks.release(world.locks, send.holder))
            yield f"{send.holder} to {send.scope} commits", _with_send(after, send, is_done=True)


def _run(world: World, job: Job) -> tuple[str, World]:
    """Run a job up to its next wait, and start parking it if the signal is missing."""
    signals = dict(world.signals)
    sent = (signals.get(scope) for scope in job.scopes)
    sent_at = next(
        (at for at in sent if at is not None and (job.last_signal_at is None or at > job.last_signal_at)),
        None,
    )
    if sent_at is None:
        return f"job {job.id} runs and sees no signal", _with_job(world, job, state="running", action="parks")
    remaining = job.waits - 1
    state: State = "ready" if remaining else "succeeded"
    return f"job {job.id} runs and gets its signal", _with_job(
        world, job, state=state, last_signal_at=sent_at, waits=remaining, await_scope=None
    )


def _changes(job: Job) -> Changes:
    signal_found = bool(job.signal_found)
    if job.action == "unfreezes":
        subject = Subject(is_waiting=job.await_scope is not None, signal_present=signal_found)
        return Unfreeze().get_changes(subject, START)
    return apply_outcome(job.park, now=START, cancel_requested=False, signal_present=signal_found)


def _has_signal(world: World, job: Job) -> bool:
    park = job.park
    return any(
        scope in {park.scope, *park.read_scopes} and (park.newer_than is None or at > park.newer_than)
        for scope, at in world.signals
    )


def _waits_for(job: Job, scope: str) -> bool:
    return job.state == "awaiting" and scope in names.read_scopes(job.id, job.workflow_id, job.await_scope)


def _with_signal(world: World, send: Send) -> World:
    """Replace the scope's signal, using a timestamp that is newer than all earlier ones."""
    others = frozenset(other for other in world.signals if other[0] != send.scope)
    at = START + timedelta(seconds=sum(other.written or other.is_done for other in world.sends) + 1)
    return world._replace(signals=others | {(send.scope, at)})


def _with_job(world: World, job: Job, **fields: object) -> World:
    changed = job._replace(**fields)
    return world._replace(jobs=tuple(changed if other.id == job.id else other for other in world.jobs))


def _with_send(world: World, send: Send, **fields: object) -> World:
    changed = send._replace(**fields)
    return world._replace(
        sends=tuple(changed if other.number == send.number else other for other in world.sends)
    )


def find_violation(world: World) -> str | None:
    """Report a job that is parked although its signal exists and no transaction is in progress."""
    if any(job.action is not None for job in world.jobs) or any(
        _is_in_progress(world, s) for s in world.sends
    ):
        return None
    missed = [job.id for job in world.jobs if job.state == "awaiting" and _has_signal(world, job)]
    return f"job {missed[0]} missed its signal" if missed else None


def _is_in_progress(world: World, send: Send) -> bool:
    has_begun = (
        send.written
        or send.waiting_ids is not None
        or any(holder == send.holder for _, holder in world.locks)
    )
    return has_begun and not send.is_done


def is_final(world: World) -> bool:
    """Return whether all sends are done and each job has succeeded or waits for an unsent signal."""
    return all(send.is_done for send in world.sends) and all(
        job.state == "succeeded" or (job.state == "awaiting" and not _has_signal(world, job))
        for job in world.jobs
    )
