"""A model of claiming, acking, reclaiming, cancelling and retrying one job (§6, §7, §8.6).

It is limited to two attempts, four claim rounds, a cancellation and a retry. A run never notices a lost
lease and can finish at any time. Its ack can arrive late, repeatedly or never. A lease can expire at any
moment, so clocks and clock skew need not be modeled.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from django_belay.contract import fence
from django_belay.contract.actions import Cancel, Retry, Subject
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
from django_belay.contract.state import State, is_terminal

MAX_ATTEMPTS: Final = 2
ROUNDS: Final = 4

NOW: Final = datetime(2030, 1, 1, tzinfo=UTC)
FUTURE, PAST = NOW + timedelta(seconds=30), NOW - timedelta(seconds=1)

OUTCOMES: Final[Mapping[str, Outcome]] = {
    "succeeds": Succeeded(),
    "fails": Failed(error={}),
    "fails and will try again": Retried(ready_at=NOW, error={}),
    "snoozes": Snoozed(until=NOW),
}


class Run(NamedTuple):
    """The run started by a claim round. ``outcome`` is set once the run has finished."""

    round: int
    attempt: int
    leased_by: str
    outcome: str | None = None


class World(NamedTuple):
    """The job's row, all runs so far, and the expired run that the sweeper saw before locking the row.

    ``violation`` describes a write that should have been fenced.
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
    violation: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Leases:
    """The protocol, with options that each remove one safeguard.

    Attributes:
        is_held: The fencing check for acks and reclaims.
        rechecks: Whether the sweeper checks a row again after locking it.
        leased_by: The template for a lease holder's name. Other SDKs use only the node name.
        outcomes: The outcomes that a run can have.
    """

    is_held: Callable[..., bool] = fence.is_held
    rechecks: bool = True
    leased_by: str = "node:1:{round}"
    outcomes: tuple[str, ...] = tuple(OUTCOMES)

    def moves(self, world: World) -> Iterator[tuple[str, World]]:
        if world.state == "ready" and len(world.runs) < ROUNDS:
            yield self._claim(world)
        for run in world.runs:
            if run.outcome is None:
                yield from self._finish(world, run)
            elif self._is_held(world, run):
                changes = apply_outcome(
                    OUTCOMES[run.outcome], now=NOW, cancel_requested=world.cancel_requested
                )
                yield f"the ack of round {run.round} arrives", _apply_changes(world, run, changes)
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
            lease_until=FUTURE,
            runs=(*world.runs, run),
        )

    def _finish(self, world: World, run: Run) -> Iterator[tuple[str, World]]:
        for outcome in self.outcomes:
            if isinstance(OUTCOMES[outcome], Retried) and run.attempt == world.max_attempts:
                continue
            runs = tuple(run._replace(outcome=outcome) if other is run else other for other in world.runs)
            yield f"the run of round {run.round} {outcome}", world._replace(runs=runs)

    def _pass_time(self, world: World) -> Iterator[tuple[str, World]]:
        if not fence.is_lease_expired(world.lease_until, NOW):
            yield "the lease expires", world._replace(lease_until=PAST)
            return
        holder = world.runs[-1]
        if holder.outcome is None:
            yield f"round {holder.round} renews its expired lease", world._replace(lease_until=FUTURE)
        if world.seen is None:
            yield "the sweeper finds the expired lease", world._replace(seen=holder)

    def _reclaim(self, world: World, seen: Run) -> tuple[str, World]:
        line, after = "the sweeper locks the row", world._replace(seen=None)
        if self.rechecks and not (
            self._is_held(world, seen) and fence.is_lease_expired(world.lease_until, NOW)
        ):
            return f"{line} and leaves it", after
        outcome = reclaim_outcome(
            attempt=seen.attempt, max_attempts=world.max_attempts, now=NOW, ready_at=NOW
        )
        changes = apply_outcome(outcome, now=NOW, cancel_requested=world.cancel_requested)
        if not fence.is_lease_expired(world.lease_until, NOW):
            after = after._replace(violation="an unexpired lease was reclaimed")
        return f"{line} and reclaims the job", _apply_changes(after, seen, changes)

    def _is_held(self, world: World, run: Run) -> bool:
        return self.is_held(run, state=world.state, attempt=world.attempt, leased_by=world.leased_by)


def _apply_changes(world: World, run: Run, changes: Changes) -> World:
    violation = world.violation
    if world.state != "running":
        violation = f"round {run.round} was acked twice"
    elif run.round != len(world.runs):
        violation = f"round {run.round} acked the run of round {len(world.runs)}"
    return world._replace(
        state=changes.state,
        attempt=world.attempt + changes.attempt_delta,
        leased_by=None,
        lease_until=None,
        violation=violation,
    )


def _control(world: World) -> Iterator[tuple[str, World]]:
    if world.state == "running" and not world.cancel_requested:
        yield "an operator requests cancellation", world._replace(cancel_requested=True)
    elif world.state in Cancel.states - {"running"}:
        changes = apply_outcome(Cancelled(reason="enough"), now=NOW, cancel_requested=False)
        yield "an operator cancels the job", world._replace(state=changes.state)
    elif world.state in Retry.states and world.retries:
        yield (
            "an operator retries the job",
            world._replace(
                state=Retry().get_changes(Subject(), NOW).state,
                max_attempts=max(world.max_attempts, world.attempt + 1),
                cancel_requested=False,
                retries=world.retries - 1,
            ),
        )


def find_violation(world: World) -> str | None:
    """Describe the invariant that ``world`` violates, or return ``None``."""
    if world.violation is not None:
        return world.violation
    if world.cancel_requested and world.state == "ready":
        return "the job is ready despite a cancellation request"
    if world.attempt > world.max_attempts:
        return f"attempt {world.attempt} of {world.max_attempts}"
    return None


def is_final(world: World) -> bool:
    """Return whether the job has finished, or is ready after the last modeled claim round."""
    return is_terminal(world.state) or (world.state == "ready" and len(world.runs) == ROUNDS)
