"""A model of a parent job that parks while its child jobs finish (§7, §8.4).

It has one parent whose child jobs already exist. Each child job finishes once, and there is no sweeper.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, Literal, NamedTuple

from django_belay.contract import names, transition
from django_belay.contract.outcome import Awaiting, Succeeded, apply_outcome
from django_belay.contract.state import State, is_terminal
from tests.model import locks
from tests.model.locks import NO_LOCKS, Locks

NOW: Final = datetime(2030, 1, 1, tzinfo=UTC)
PARENT: Final = "the parent"
SCOPE: Final = names.job_scope(1)
LOCK: Final = names.scope_lock(SCOPE)
PARK: Final = Awaiting(scope=SCOPE, name=names.CHILDREN_SIGNAL, read_scopes=(SCOPE,))


class Child(NamedTuple):
    """A child job, and whether its ack saw the parent waiting and all other child jobs finished."""

    name: str
    state: State = "running"
    sees_parent: bool | None = None
    is_last: bool | None = None


class World(NamedTuple):
    """The model's state. ``step`` is the parent's next action, and ``signal_found`` is read under lock."""

    children: tuple[Child, ...]
    parent: State = "ready"
    step: Literal["checks", "clears", "rechecks", "parks"] = "checks"
    signal_found: bool | None = None
    signal: bool = False
    locks: Locks = NO_LOCKS


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildJobs:
    """The protocol, with switches that each remove one safeguard.

    Attributes:
        locks: Whether the parent and its child jobs lock the parent's scope when they ack.
        rechecks: Whether the parent checks its child jobs again after clearing the stale signal.
        all_signal: Whether every child job signals the parent, instead of only the last to finish.
    """

    locks: bool = True
    rechecks: bool = True
    all_signal: bool = True

    def moves(self, world: World) -> Iterator[tuple[str, World]]:
        if world.parent == "ready":
            yield f"{PARENT} is claimed", world._replace(parent="running", step="checks")
        elif world.parent == "running":
            yield from self._run(world)
        for child in world.children:
            if not is_terminal(child.state):
                yield from self._ack(world, child)

    def _run(self, world: World) -> Iterator[tuple[str, World]]:
        if world.step == "parks":
            yield from self._park(world)
        elif world.step == "clears":
            after = world._replace(signal=False, step="rechecks" if self.rechecks else "parks")
            yield f"{PARENT} clears the stale signal", after
        elif _unfinished(world):
            step: Literal["clears", "parks"] = "clears" if world.step == "checks" else "parks"
            yield f"{PARENT} {world.step}: a child is left", world._replace(step=step)
        else:
            changes = apply_outcome(Succeeded(), now=NOW, cancel_requested=False)
            yield f"{PARENT} {world.step}: none is left", world._replace(parent=changes.state)

    def _park(self, world: World) -> Iterator[tuple[str, World]]:
        if self.locks and (LOCK, PARENT) not in world.locks:
            if (held := locks.acquire(world.locks, LOCK, PARENT)) is not None:
                yield f"{PARENT} parks: has the lock", world._replace(locks=held)
        elif world.signal_found is None:
            line = f"{PARENT} parks: finds {'a' if world.signal else 'no'} signal"
            yield line, world._replace(signal_found=world.signal)
        else:
            changes = apply_outcome(PARK, now=NOW, cancel_requested=False, signal_present=world.signal_found)
            after = world._replace(
                parent=changes.state, signal_found=None, locks=locks.release(world.locks, PARENT)
            )
            yield f"{PARENT} is {changes.state}", after

    def _ack(self, world: World, child: Child) -> Iterator[tuple[str, World]]:
        if child.is_last is None:
            is_last = _unfinished(world) == [child.name]
            yield f"{child.name} begins its ack", _with_child(world, child._replace(is_last=is_last))
        elif self.locks and (LOCK, child.name) not in world.locks:
            if (held := locks.acquire(world.locks, LOCK, child.name)) is not None:
                yield f"{child.name} has the lock", world._replace(locks=held)
        elif child.sees_parent is None:
            waits = world.parent == "awaiting"
            line = f"{child.name} sees {'the parent' if waits else 'nobody'} waiting"
            yield line, _with_child(world, child._replace(sees_parent=waits))
        else:
            after = _with_child(world, Child(child.name, "succeeded"))
            after = after._replace(locks=locks.release(world.locks, child.name))
            if self.all_signal or child.is_last:
                after = after._replace(signal=True)
                if child.sees_parent and after.parent == "awaiting":
                    after = after._replace(parent=transition.wake(NOW).state)
            yield f"{child.name} commits its ack", after


def _with_child(world: World, child: Child) -> World:
    return world._replace(
        children=tuple(child if other.name == child.name else other for other in world.children)
    )


def _unfinished(world: World) -> list[str]:
    return [child.name for child in world.children if not is_terminal(child.state)]


def find_violation(world: World) -> str | None:
    """Report a parent that finished before one of its child jobs."""
    if is_terminal(world.parent) and _unfinished(world):
        return f"{PARENT} finished before {_unfinished(world)[0]}"
    return None


def is_final(world: World) -> bool:
    """Return whether all jobs have finished."""
    return is_terminal(world.parent) and not _unfinished(world)
