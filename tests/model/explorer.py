"""A breadth-first model checker, which reports the shortest trace to a violation.

A "world" is a state of the whole model, as opposed to the state of one job.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from typing import Generic, TypeVar

World = TypeVar("World", bound=Hashable)

MAX_WORLDS = 500_000


class Counterexample(AssertionError):
    """A sequence of moves that leads to a violation."""

    def __init__(self, violation: str, trace: list[str], last: object) -> None:
        lines = [f"{number:3}. {line}" for number, line in enumerate(trace, 1)]
        super().__init__("\n".join([violation, *lines, f"     {last}"]))


@dataclass(frozen=True, slots=True)
class Exploration(Generic[World]):
    """The number of reachable worlds, and the set of final worlds."""

    worlds: int
    final_worlds: frozenset[World]


def explore[World: Hashable](
    start: World,
    moves: Callable[[World], Iterable[tuple[str, World]]],
    *,
    find_violation: Callable[[World], str | None],
    is_final: Callable[[World], bool],
) -> Exploration[World]:
    """Visit every world that is reachable from ``start``.

    Args:
        moves: Yields each possible next move as a description and the resulting world. A move is a
            transaction, or the part of a transaction between two waits.
        find_violation: Describes the invariant that a world violates, or returns ``None``.
        is_final: Returns whether all work in a world has finished.

    Raises:
        Counterexample: A world violates an invariant or cannot reach a final world.
    """
    __tracebackhide__ = True  # The trace is more useful than the traceback.
    came_from: dict[World, tuple[World, str] | None] = {start: None}
    predecessors: defaultdict[World, list[World]] = defaultdict(list)
    order = [start]
    for world in order:  # The list grows during iteration.
        if (violation := find_violation(world)) is not None:
            raise Counterexample(violation, _build_trace(world, came_from), world)
        next_moves = list(moves(world))
        if not next_moves and not is_final(world):
            raise Counterexample("Deadlock: no move is possible.", _build_trace(world, came_from), world)
        for line, after in next_moves:
            predecessors[after].append(world)
            if after not in came_from:
                came_from[after] = (world, line)
                order.append(after)
        assert len(order) < MAX_WORLDS, "The model is unbounded or too large."
    final_worlds = [world for world in order if is_final(world)]
    can_finish = set(final_worlds)
    for world in (reached := list(final_worlds)):
        new = [previous for previous in predecessors[world] if previous not in can_finish]
        can_finish.update(new)
        reached += new
    stuck = next((world for world in order if world not in can_finish), None)
    if stuck is not None:
        raise Counterexample("Livelock: no final world is reachable.", _build_trace(stuck, came_from), stuck)
    return Exploration(len(order), frozenset(final_worlds))


def _build_trace[World: Hashable](
    world: World, came_from: dict[World, tuple[World, str] | None]
) -> list[str]:
    trace = []
    while (step := came_from[world]) is not None:
        world, line = step
        trace.append(line)
    return trace[::-1]
