"""A model of workflow members that finish, are cancelled and are retried concurrently (§7, §8.3, §8.6).

Each test supplies the workflow and the numbers of cancellations and retries. A ``ready`` member counts as
running and can succeed or fail. There is no sweeper.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, NamedTuple

from django_belay.contract.actions import Cancel, Retry, Subject
from django_belay.contract.outcome import Cancelled, Changes, Failed, Succeeded, apply_outcome
from django_belay.contract.settlement import Member, Settlement, settle
from django_belay.contract.state import State, is_terminal

NOW: Final = datetime(2030, 1, 1, tzinfo=UTC)


class Write(NamedTuple):
    """A transaction that changes a member's state. ``snapshot`` holds the states it read for settlement."""

    name: str
    before: State
    after: State
    snapshot: tuple[State, ...] | None = None


class World(NamedTuple):
    """The members' states, the open transactions, and the holder of the workflow's lock."""

    states: tuple[State, ...]
    writes: frozenset[Write] = frozenset()
    locked_by: str | None = None
    cancels: int = 0
    retries: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Workflows:
    """The protocol, with options that each remove one safeguard.

    Attributes:
        members: The members in their initial states.
        locks: Whether a transaction locks the workflow before reading it for settlement.
        retry: Returns the changes that a retry makes.
    """

    members: tuple[Member, ...]
    locks: bool = True
    retry: Callable[[Subject, datetime], Changes] = Retry().get_changes

    def start(self, *, cancels: int = 0, retries: int = 0) -> World:
        return World(tuple(member.state for member in self.members), cancels=cancels, retries=retries)

    def moves(self, world: World) -> Iterator[tuple[str, World]]:
        busy = {write.name for write in world.writes}
        for member, state in zip(self.members, world.states, strict=True):
            if member.name not in busy:
                yield from self._begin(world, member, state)
        for write in sorted(world.writes, key=lambda write: write.name):
            yield from self._advance(world, write)

    def _begin(self, world: World, member: Member, state: State) -> Iterator[tuple[str, World]]:
        def add_write(changes: Changes) -> frozenset[Write]:
            return world.writes | {Write(member.name, state, changes.state)}

        if state == "ready":
            for outcome in (Succeeded(), Failed(error={})):
                changes = apply_outcome(outcome, now=NOW, cancel_requested=False)
                yield f"{member.name} has {changes.state}", world._replace(writes=add_write(changes))
        elif state in Cancel.states - {"running"} and world.cancels:
            changes = apply_outcome(Cancelled(reason="enough"), now=NOW, cancel_requested=False)
            yield (
                f"an operator cancels {member.name}",
                world._replace(writes=add_write(changes), cancels=world.cancels - 1),
            )
        elif state in Retry.states and world.retries:
            changes = self.retry(Subject(has_deps=bool(member.deps)), NOW)
            yield (
                f"an operator retries {member.name}",
                world._replace(writes=add_write(changes), retries=world.retries - 1),
            )

    def _advance(self, world: World, write: Write) -> Iterator[tuple[str, World]]:
        if self.locks and world.locked_by != write.name:
            if world.locked_by is None:
                yield f"{write.name}: has the workflow's lock", world._replace(locked_by=write.name)
        elif write.snapshot is None:
            seen = write._replace(snapshot=world.states)
            yield f"{write.name}: sees the workflow", world._replace(writes=world.writes - {write} | {seen})
        else:
            states = self._settled(world.states, write, write.snapshot)
            locked_by = None if world.locked_by == write.name else world.locked_by
            yield (
                f"{write.name}: commits {', '.join(states)}",
                world._replace(states=states, writes=world.writes - {write}, locked_by=locked_by),
            )

    def _settled(self, states: tuple[State, ...], write: Write, seen: tuple[State, ...]) -> tuple[State, ...]:
        """Return the states after a write and its settlement. Skip the write if the member has changed."""
        index = next(n for n, member in enumerate(self.members) if member.name == write.name)
        if states[index] != write.before:
            return states
        settlement = self.settlement((*seen[:index], write.after, *seen[index + 1 :]))
        after = [*states[:index], write.after, *states[index + 1 :]]
        for n, member in enumerate(self.members):
            if after[n] == "held" and member.job_id in settlement.releases:
                after[n] = "ready"
            elif after[n] == "held" and member.job_id in settlement.dooms:
                after[n] = "cancelled"
        return tuple(after)

    def settlement(self, states: tuple[State, ...]) -> Settlement:
        """Return the members to release or doom, given their states."""
        return settle(
            replace(member, state=state) for member, state in zip(self.members, states, strict=True)
        )

    def find_violation(self, world: World) -> str | None:
        """Describe the invariant that ``world`` violates, or return ``None``."""
        for member, state in zip(self.members, world.states, strict=True):
            if state == "ready" and (dep := self.find_failed_dependency(member, world.states)) is not None:
                return f"{member.name} runs although its dependency {dep} did not succeed"
        if not world.writes and self.settlement(world.states) != Settlement():
            return "the workflow is unsettled after all transactions committed"
        return None

    def find_failed_dependency(self, member: Member, states: tuple[State, ...]) -> str | None:
        """Return a failed or cancelled dependency that prevents ``member`` from running, if any."""
        state_by_name = {other.name: state for other, state in zip(self.members, states, strict=True)}
        bad = (dep for dep in member.deps if state_by_name[dep] in ("failed", "cancelled"))
        return next((dep for dep in bad if state_by_name[dep] not in member.ignore), None)


def is_final(world: World) -> bool:
    """Return whether all members have finished and no transaction is open."""
    return not world.writes and all(map(is_terminal, world.states))
