"""Members of a workflow that end, are cancelled and retried at the same time (§7, §8.3, §8.6; rules 19, 34).

Bound: the workflow, the cancels and the retries that a test gives. What is ``ready`` here runs already,
and may succeed or fail. The sweeper settles nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, NamedTuple

from django_belay.contract import transition
from django_belay.contract.outcome import Cancelled, Changes, Failed, Succeeded, apply_outcome
from django_belay.contract.settlement import Member, Settlement, settle
from django_belay.contract.state import State, is_terminal, source_states

NOW: Final = datetime(2030, 1, 1, tzinfo=UTC)


class Write(NamedTuple):
    """A transaction that writes a member: from which state to which, and the states that it settles by."""

    name: str
    before: State
    after: State
    sees: tuple[State, ...] | None = None


class World(NamedTuple):
    """The members' states in order, the transactions under way, and which of them has the lock."""

    states: tuple[State, ...]
    writes: frozenset[Write] = frozenset()
    locked_by: str | None = None
    cancels: int = 0
    retries: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Workflows:
    """The protocol, and what may be taken away from it.

    Attributes:
        members: As they are inserted.
        locks: Whether whoever settles the workflow locks it before it looks.
        retry: What a retry writes.
    """

    members: tuple[Member, ...]
    locks: bool = True
    retry: Callable[..., Changes] = transition.retry

    def start(self, *, cancels: int = 0, retries: int = 0) -> World:
        return World(tuple(member.state for member in self.members), cancels=cancels, retries=retries)

    def moves(self, world: World) -> Iterator[tuple[str, World]]:
        busy = {write.name for write in world.writes}
        for member, state in zip(self.members, world.states, strict=True):
            if member.name not in busy:
                yield from self._begin(world, member, state)
        for write in sorted(world.writes, key=lambda write: write.name):
            yield from self._go_on(world, write)

    def _begin(self, world: World, member: Member, state: State) -> Iterator[tuple[str, World]]:
        def begun(changes: Changes) -> frozenset[Write]:
            return world.writes | {Write(member.name, state, changes.state)}

        if state == "ready":
            for outcome in (Succeeded(), Failed(error={})):
                changes = apply_outcome(outcome, now=NOW, cancel_requested=False)
                yield f"{member.name} has {changes.state}", world._replace(writes=begun(changes))
        elif state in source_states("cancel") and world.cancels:
            changes = apply_outcome(Cancelled(reason="enough"), now=NOW, cancel_requested=False)
            yield (
                f"somebody cancels {member.name}",
                world._replace(writes=begun(changes), cancels=world.cancels - 1),
            )
        elif state in source_states("retry") and world.retries:
            changes = self.retry(workflow_id="w", has_deps=bool(member.deps), now=NOW)
            yield (
                f"somebody retries {member.name}",
                world._replace(writes=begun(changes), retries=world.retries - 1),
            )

    def _go_on(self, world: World, write: Write) -> Iterator[tuple[str, World]]:
        if self.locks and world.locked_by != write.name:
            if world.locked_by is None:
                yield f"{write.name}: has the workflow's lock", world._replace(locked_by=write.name)
        elif write.sees is None:
            seen = write._replace(sees=world.states)
            yield f"{write.name}: sees the workflow", world._replace(writes=world.writes - {write} | {seen})
        else:
            states = self._settled(world.states, write, write.sees)
            locked_by = None if world.locked_by == write.name else world.locked_by
            yield (
                f"{write.name}: commits {', '.join(states)}",
                world._replace(states=states, writes=world.writes - {write}, locked_by=locked_by),
            )

    def _settled(self, states: tuple[State, ...], write: Write, seen: tuple[State, ...]) -> tuple[State, ...]:
        """The states after a transaction: its own row, if nobody was there before, and what that moves."""
        place = next(n for n, member in enumerate(self.members) if member.name == write.name)
        if states[place] != write.before:
            return states
        found = self.settlement((*seen[:place], write.after, *seen[place + 1 :]))
        after = [*states[:place], write.after, *states[place + 1 :]]
        for n, member in enumerate(self.members):
            if after[n] == "held" and member.job_id in found.releases:
                after[n] = "ready"
            elif after[n] == "held" and member.job_id in found.dooms:
                after[n] = "cancelled"
        return tuple(after)

    def settlement(self, states: tuple[State, ...]) -> Settlement:
        """What settling moves where the members stand so."""
        return settle(
            replace(member, state=state) for member, state in zip(self.members, states, strict=True)
        )

    def wrong(self, world: World) -> str | None:
        """What must never be seen."""
        for member, state in zip(self.members, world.states, strict=True):
            if state == "ready" and (dep := self.spoilt_dep(member, world.states)) is not None:
                return f"{member.name} runs beside {dep}, which it needs"
        if not world.writes and self.settlement(world.states) != Settlement():
            return "everybody is done, and settling again would move a member"
        return None

    def spoilt_dep(self, member: Member, states: tuple[State, ...]) -> str | None:
        """A dep that ended so that the member must not run."""
        ended = {one.name: state for one, state in zip(self.members, states, strict=True)}
        bad = (dep for dep in member.deps if ended[dep] in ("failed", "cancelled"))
        return next((dep for dep in bad if ended[dep] not in member.ignore), None)


def is_over(world: World) -> bool:
    """All have ended."""
    return not world.writes and all(map(is_terminal, world.states))
