"""Claim, lease, end, reclaim, cancel and retry of one job (§6, §7, §8.6; rules 15, 16, 19, 22, 34).

Bound: one job, which touches no other, with two attempts, four claim rounds, a cancel and a retry. A run never learns that
it lost its lease: it ends whenever it likes, and what it then sends arrives at any time, any number of times, or never.
A lease may run out at any moment, so clocks and their skew need no model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from django_belay.contract import fence, transition
from django_belay.contract.outcome import (
    Cancelled,
    Changes,
    Failed,
    Outcome,
    Retried,
    Snoozed,
    Succeeded,
    apply_outcome,
    reclaim_outcome,
)
from django_belay.contract.state import State, is_terminal, source_states

MAX_ATTEMPTS: Final = 2
ROUNDS: Final = 4

NOW: Final = datetime(2030, 1, 1, tzinfo=UTC)
AHEAD, PAST = NOW + timedelta(seconds=30), NOW - timedelta(seconds=1)

ENDS: Final[Mapping[str, Outcome]] = {
    "succeeds": Succeeded(),
    "fails": Failed(error={}),
    "fails and will try again": Retried(ready_at=NOW, error={}),
    "snoozes": Snoozed(until=NOW),
}


class Run(NamedTuple):
    """The run of a claim round; ``end`` is what it sends since it ended."""

    round: int
    attempt: int
    leased_by: str
    end: str | None = None


class World(NamedTuple):
    """The job's row, all runs that were ever begun, and what the sweeper saw before it took its locks.

    ``wrong`` tells of a write that should not have been.
    """

    state: State = "ready"
    attempt: int = 0
    leased_by: str | None = None
    lease_until: datetime | None = None
    max_attempts: int = MAX_ATTEMPTS
    cancel_requested: bool = False
    retries: int = 1
    runs: tuple[Run, ...] = ()
    seen: Run | None = None
    wrong: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Leases:
    """The protocol, and what may be taken away from it.

    Attributes:
        is_held: The fence of acks and reclaims.
        looks_again: Whether the sweeper looks again at a row that it has locked.
        leased_by: How rounds sign their leases; other SDKs name only the node.
        ends: How runs end here.
    """

    is_held: Callable[..., bool] = fence.is_held
    looks_again: bool = True
    leased_by: str = "node:1:{round}"
    ends: tuple[str, ...] = tuple(ENDS)

    def moves(self, world: World) -> Iterator[tuple[str, World]]:
        if world.state == "ready" and len(world.runs) < ROUNDS:
            yield self._claim(world)
        for run in world.runs:
            if run.end is None:
                yield from self._end(world, run)
            elif self._is_held(world, run):
                changes = apply_outcome(ENDS[run.end], now=NOW, cancel_requested=world.cancel_requested)
                yield f"the end of round {run.round} arrives", _written(world, run, changes)
        if world.state == "running":
            yield from self._pass_time(world)
        if world.seen is not None:
            yield self._reclaim(world, world.seen)
        yield from _control(world)

    def _claim(self, world: World) -> tuple[str, World]:
        number = len(world.runs) + 1
        run = Run(number, world.attempt + 1, self.leased_by.format(round=number))
        return f"round {number} claims the job, attempt {run.attempt}", world._replace(
            state="running",
            attempt=run.attempt,
            leased_by=run.leased_by,
            lease_until=AHEAD,
            runs=(*world.runs, run),
        )

    def _end(self, world: World, run: Run) -> Iterator[tuple[str, World]]:
        for end in self.ends:
            if isinstance(ENDS[end], Retried) and run.attempt == world.max_attempts:
                continue
            runs = tuple(run._replace(end=end) if one is run else one for one in world.runs)
            yield f"the run of round {run.round} {end}", world._replace(runs=runs)

    def _pass_time(self, world: World) -> Iterator[tuple[str, World]]:
        if not fence.is_lease_expired(world.lease_until, NOW):
            yield "the lease runs out", world._replace(lease_until=PAST)
            return
        holder = world.runs[-1]
        if holder.end is None:
            yield f"round {holder.round} renews its lease after all", world._replace(lease_until=AHEAD)
        if world.seen is None:
            yield "the sweeper sees that the lease ran out", world._replace(seen=holder)

    def _reclaim(self, world: World, seen: Run) -> tuple[str, World]:
        line, after = "the sweeper locks the row", world._replace(seen=None)
        if self.looks_again and not (
            self._is_held(world, seen) and fence.is_lease_expired(world.lease_until, NOW)
        ):
            return f"{line} and leaves it", after
        outcome = reclaim_outcome(
            attempt=seen.attempt, max_attempts=world.max_attempts, now=NOW, ready_at=NOW
        )
        changes = apply_outcome(outcome, now=NOW, cancel_requested=world.cancel_requested)
        if not fence.is_lease_expired(world.lease_until, NOW):
            after = after._replace(wrong="a lease was taken back that is in force")
        return f"{line} and takes the lease back", _written(after, seen, changes)

    def _is_held(self, world: World, run: Run) -> bool:
        return self.is_held(run, state=world.state, attempt=world.attempt, leased_by=world.leased_by)


def _written(world: World, run: Run, changes: Changes) -> World:
    wrong = world.wrong
    if world.state != "running":
        wrong = f"round {run.round} was ended twice"
    elif run.round != len(world.runs):
        wrong = f"round {run.round} ended the run of round {len(world.runs)}"
    return world._replace(
        state=changes.state,
        attempt=world.attempt + changes.attempt_delta,
        leased_by=None,
        lease_until=None,
        wrong=wrong,
    )


def _control(world: World) -> Iterator[tuple[str, World]]:
    if world.state == "running" and not world.cancel_requested:
        yield "somebody asks to cancel the job", world._replace(cancel_requested=True)
    elif world.state in source_states("cancel"):
        changes = apply_outcome(Cancelled(reason="enough"), now=NOW, cancel_requested=False)
        yield "somebody cancels the job", world._replace(state=changes.state)
    elif world.state in source_states("retry") and world.retries:
        yield (
            "somebody retries the job",
            world._replace(
                state=transition.retry(workflow_id=None, has_deps=False, now=NOW).state,
                max_attempts=max(world.max_attempts, world.attempt + 1),
                cancel_requested=False,
                retries=world.retries - 1,
            ),
        )


def wrong(world: World) -> str | None:
    """What must never be seen."""
    if world.wrong is not None:
        return world.wrong
    if world.cancel_requested and world.state == "ready":
        return "the job will run again though it is to be cancelled"
    if world.attempt > world.max_attempts:
        return f"attempt {world.attempt} of {world.max_attempts}"
    return None


def is_over(world: World) -> bool:
    """The job has ended, or can be claimed by whoever comes next."""
    return is_terminal(world.state) or (world.state == "ready" and len(world.runs) == ROUNDS)
