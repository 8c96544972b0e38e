"""Parking on a signal beside its delivery (§7, §8.1; rules 5, 10, 19, 23, 27).

Bound: the jobs, each with its waits on one name, the sends and the freezes that a test gives. Nobody
times out and no sweeper comes by: a wake that is lost stays lost. Moves are the statements of
transactions between which others may come; what one writes is seen when it commits.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from django_belay.contract import names, transition
from django_belay.contract.outcome import Awaiting, Changes, apply_outcome
from django_belay.contract.state import State, source_states
from tests.model import locks
from tests.model.locks import NO_LOCKS, Locks

START: Final = datetime(2030, 1, 1, tzinfo=UTC)
NAME: Final = "go"


class Job(NamedTuple):
    """A job that waits for signals, one after the other, each newer than the last.

    Attributes:
        heard_at: When the payload was sent that it saw last.
        doing: What the transaction under way does with it: ``parks`` or ``thaws``.
        finds: Whether that transaction found the signal under its locks.
    """

    id: int
    explicit: str | None = None
    workflow_id: str | None = None
    waits: int = 1
    freezes: int = 0
    state: State = "ready"
    await_scope: str | None = None
    heard_at: datetime | None = None
    doing: str | None = None
    finds: bool | None = None

    @property
    def scopes(self) -> tuple[str, ...]:
        return names.read_scopes(self.id, self.workflow_id, self.explicit)

    @property
    def park(self) -> Awaiting:
        return Awaiting(scope=self.scopes[0], name=NAME, read_scopes=self.scopes, newer_than=self.heard_at)


class Send(NamedTuple):
    """A delivery. One of a caller's transaction is ``joined``: its row is there before its wake begins.

    ``sees`` are the jobs that its statement found waiting.
    """

    number: int
    scope: str
    joined: bool = False
    written: bool = False
    sees: frozenset[int] | None = None
    is_over: bool = False

    @property
    def who(self) -> str:
        return f"send {self.number}"


class World(NamedTuple):
    jobs: tuple[Job, ...]
    sends: tuple[Send, ...]
    signals: frozenset[tuple[str, datetime]] = frozenset()
    locks: Locks = NO_LOCKS


@dataclass(frozen=True, slots=True, kw_only=True)
class Parks:
    """The protocol, and what may be taken away from it.

    Attributes:
        locks_to_park: Whether a park locks the scopes that it reads; otherwise only its own.
        locks_to_send: Whether a delivery locks its scope.
        locks_first: Whether it does so before the statement that sees who waits.
        in_order: Whether everybody takes locks in one order.
        looks_again: Whether a park looks for its signal under its locks.
    """

    locks_to_park: bool = True
    locks_to_send: bool = True
    locks_first: bool = True
    in_order: bool = True
    looks_again: bool = True

    def moves(self, world: World) -> Iterator[tuple[str, World]]:
        for job in world.jobs:
            yield from self._go_on(world, job)
        for send in world.sends:
            if not send.is_over:
                yield from self._send(world, send)

    # -- jobs

    def _go_on(self, world: World, job: Job) -> Iterator[tuple[str, World]]:
        if job.doing is not None:
            yield from self._write(world, job)
            return
        if job.state == "ready":
            yield _run(world, job)
        if job.state == "paused":
            yield f"somebody thaws job {job.id}", _with_job(world, job, doing="thaws")
        elif job.freezes and job.state in source_states("freeze"):
            scope = job.await_scope if job.state == "awaiting" else None
            yield (
                f"somebody freezes job {job.id}",
                _with_job(world, job, state="paused", await_scope=scope, freezes=job.freezes - 1),
            )

    def _write(self, world: World, job: Job) -> Iterator[tuple[str, World]]:
        """The transaction of a park or a thaw: locks, a look, the write."""
        who = f"job {job.id}"
        wanted = [names.scope_lock(scope) for scope in (job.scopes if self.locks_to_park else job.scopes[:1])]
        lock = locks.next_of(sorted(wanted) if self.in_order else wanted, world.locks, who)
        if lock is not None:
            if (held := locks.taken(world.locks, lock, who)) is not None:
                yield f"{who} {job.doing}: has the lock {lock}", world._replace(locks=held)
        elif job.finds is None:
            finds = self.looks_again and _is_there(world, job)
            line = f"{who} {job.doing}: finds {'its' if finds else 'no'} signal"
            yield line, _with_job(world, job, finds=finds)
        else:
            changes = _changes(job)
            after = _with_job(world, job, state=changes.state, doing=None, finds=None)
            if not changes.keep_await:
                after = _with_job(after, after.jobs[job.id - 1], await_scope=changes.await_scope)
            yield f"{who} is {changes.state}", after._replace(locks=locks.released(world.locks, who))

    # -- signals

    def _send(self, world: World, send: Send) -> Iterator[tuple[str, World]]:
        if send.joined and not send.written:
            yield (
                f"{send.who}: the caller commits it",
                _with_send(_signalled(world, send), send, written=True),
            )
            return
        wanted = [names.scope_lock(send.scope)] if self.locks_to_send else []
        lock = locks.next_of(wanted, world.locks, send.who)
        if lock is not None and (self.locks_first or send.sees is not None):
            if (held := locks.taken(world.locks, lock, send.who)) is not None:
                yield f"{send.who}: has the lock {lock}", world._replace(locks=held)
        elif send.sees is None:
            sees = frozenset(job.id for job in world.jobs if _waits_for(job, send.scope))
            yield f"{send.who}: sees {set(sees) or 'nobody'} waiting", _with_send(world, send, sees=sees)
        else:
            after = world if send.written else _signalled(world, send)
            for job in after.jobs:
                if job.id in send.sees and _waits_for(job, send.scope):
                    changes = transition.wake(START)
                    after = _with_job(after, job, state=changes.state, await_scope=changes.await_scope)
            after = after._replace(locks=locks.released(world.locks, send.who))
            yield f"{send.who} to {send.scope} is over", _with_send(after, send, is_over=True)


def _run(world: World, job: Job) -> tuple[str, World]:
    """A run up to its next wait; it parks where the signal is not there yet."""
    signals = dict(world.signals)
    sent = (signals.get(scope) for scope in job.scopes)
    found = next((at for at in sent if at is not None and (job.heard_at is None or at > job.heard_at)), None)
    if found is None:
        return f"job {job.id} runs and sees no signal", _with_job(world, job, state="running", doing="parks")
    left = job.waits - 1
    state: State = "ready" if left else "succeeded"
    return f"job {job.id} runs and gets its signal", _with_job(
        world, job, state=state, heard_at=found, waits=left, await_scope=None
    )


def _changes(job: Job) -> Changes:
    finds = bool(job.finds)
    if job.doing == "thaws":
        return transition.unfreeze(is_waiting=job.await_scope is not None, signal_present=finds, now=START)
    return apply_outcome(job.park, now=START, cancel_requested=False, signal_present=finds)


def _is_there(world: World, job: Job) -> bool:
    park = job.park
    return any(
        scope in {park.scope, *park.read_scopes} and (park.newer_than is None or at > park.newer_than)
        for scope, at in world.signals
    )


def _waits_for(job: Job, scope: str) -> bool:
    return job.state == "awaiting" and scope in names.read_scopes(job.id, job.workflow_id, job.await_scope)


def _signalled(world: World, send: Send) -> World:
    """The latest payload of a scope stays, and is always newer than the one before."""
    others = frozenset(one for one in world.signals if one[0] != send.scope)
    at = START + timedelta(seconds=sum(one.written or one.is_over for one in world.sends) + 1)
    return world._replace(signals=others | {(send.scope, at)})


def _with_job(world: World, job: Job, **fields: object) -> World:
    changed = job._replace(**fields)
    return world._replace(jobs=tuple(changed if one.id == job.id else one for one in world.jobs))


def _with_send(world: World, send: Send, **fields: object) -> World:
    changed = send._replace(**fields)
    return world._replace(sends=tuple(changed if one.number == send.number else one for one in world.sends))


def wrong(world: World) -> str | None:
    """What must never be seen: a job that sleeps on, and nobody who is about to wake it."""
    if any(job.doing is not None for job in world.jobs) or any(_is_under_way(world, s) for s in world.sends):
        return None
    asleep = [job.id for job in world.jobs if job.state == "awaiting" and _is_there(world, job)]
    return f"job {asleep[0]} sleeps on though its signal is there" if asleep else None


def _is_under_way(world: World, send: Send) -> bool:
    has_begun = send.written or send.sees is not None or any(who == send.who for _, who in world.locks)
    return has_begun and not send.is_over


def is_over(world: World) -> bool:
    """Every send has ended, and every job; or it waits for a payload that nobody has sent."""
    return all(send.is_over for send in world.sends) and all(
        job.state == "succeeded" or (job.state == "awaiting" and not _is_there(world, job))
        for job in world.jobs
    )
