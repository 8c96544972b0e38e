"""Where the nodes and lines of a graph stand in a picture.

A layered layout: columns from left to right, each node right of what it needs, ordered so that few lines
cross. The same input gives the same picture. Circles are drawn with one line going back.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Generic, TypeVar

Key = TypeVar("Key", bound=Hashable)

#: How often the order within the columns is looked through; more changes next to nothing.
SWEEPS: Final = 8
#: Bends of long lines that are kept clear of nodes; the longest lines beyond that go straight.
MAX_BENDS: Final = 3_000
#: Room that a passing line takes in a column, where a node takes 1.
BEND_ROOM: Final = 0.4


@dataclass(frozen=True, slots=True)
class Place:
    """A column from 0 on, and the height of the middle in nodes."""

    column: int
    row: float


@dataclass(frozen=True, slots=True)
class Line(Generic[Key]):
    """A line through ``bends``, which stand in the columns between its ends.

    Attributes:
        is_back: Whether it closes a circle, and so runs from right to left.
    """

    source: Key
    target: Key
    bends: tuple[Place, ...] = ()
    is_back: bool = False


@dataclass(frozen=True, slots=True)
class Layout(Generic[Key]):
    """A picture of ``columns`` by ``rows``; rows are counted in nodes."""

    places: dict[Key, Place]
    lines: tuple[Line[Key], ...]
    columns: int
    rows: float


def arrange(keys: Sequence[Key], edges: Iterable[tuple[Key, Key]]) -> Layout[Key]:
    """A place for each key, and a way for each edge.

    Args:
        keys: The nodes, in the order in which they stand where nothing else decides.
        edges: From what comes first to what needs it. Double ones count once; those of a node to
            itself, or to a node that is none, are left out.
    """
    number = {key: index for index, key in enumerate(dict.fromkeys(keys))}
    names = list(number)
    found = dict.fromkeys(
        (number[one], number[other])
        for one, other in edges
        if one in number and other in number and one != other
    )
    back = _closing(len(names), list(found))
    forward = [(b, a) if (a, b) in back else (a, b) for a, b in found]
    columns = _columns(len(names), forward)
    grid = _Grid(columns, forward)
    grid.order()
    rows = grid.rows()
    places = [Place(column, row) for column, row in zip(grid.column, rows, strict=True)]
    lines = []
    for (a, b), (first, last) in zip(found, forward, strict=True):
        bends = tuple(places[bend] for bend in grid.ways.get((first, last), ()))
        is_back = (a, b) in back
        lines.append(Line(names[a], names[b], bends[::-1] if is_back else bends, is_back))
    return Layout(
        places=dict(zip(names, places, strict=False)),
        lines=tuple(lines),
        columns=max(columns, default=-1) + 1,
        rows=max((place.row for place in places), default=-0.5) + 0.5,
    )


def _closing(count: int, edges: Sequence[tuple[int, int]]) -> set[tuple[int, int]]:
    """Edges without which there is no circle: those that lead back to where a walk came from."""
    after: list[list[int]] = [[] for _ in range(count)]
    has_before = [False] * count
    for a, b in edges:
        after[a].append(b)
        has_before[b] = True
    closing = set()
    state = [0] * count  # 0 not seen, 1 on the way, 2 left behind
    for start in sorted(range(count), key=lambda node: has_before[node]):
        if state[start]:
            continue
        state[start] = 1
        way = [(start, iter(after[start]))]
        while way:
            node, rest = way[-1]
            following = next(rest, None)
            if following is None:
                state[node] = 2
                way.pop()
            elif state[following] == 1:
                closing.add((node, following))
            elif not state[following]:
                state[following] = 1
                way.append((following, iter(after[following])))
    return closing


def _columns(count: int, edges: Sequence[tuple[int, int]]) -> list[int]:
    """As far left as what a node needs allows; what needs nothing stands next to what needs it."""
    after: list[list[int]] = [[] for _ in range(count)]
    missing = [0] * count
    for a, b in edges:
        after[a].append(b)
        missing[b] += 1
    is_first = [not number for number in missing]
    column = [0] * count
    free = deque(node for node in range(count) if is_first[node])
    while free:
        node = free.popleft()
        for following in after[node]:
            column[following] = max(column[following], column[node] + 1)
            missing[following] -= 1
            if not missing[following]:
                free.append(following)
    for node in range(count):
        if is_first[node] and after[node]:
            column[node] = min(column[following] for following in after[node]) - 1
    return column


class _Grid:
    """Nodes and bends in their columns; bends are numbered after the nodes."""

    def __init__(self, columns: Sequence[int], edges: Sequence[tuple[int, int]]) -> None:
        self.column = list(columns)
        self.ways: dict[tuple[int, int], list[int]] = {}
        self._nodes = len(columns)
        pieces = self._split(edges)
        self._before: list[list[int]] = [[] for _ in self.column]
        self._after: list[list[int]] = [[] for _ in self.column]
        for a, b in pieces:
            self._after[a].append(b)
            self._before[b].append(a)
        self._layers: list[list[int]] = [[] for _ in range(max(self.column, default=-1) + 1)]
        for item, layer in enumerate(self.column):
            self._layers[layer].append(item)

    def _split(self, edges: Sequence[tuple[int, int]]) -> dict[tuple[int, int], None]:
        """The edges in pieces of one column; long ones from one node share their bends."""
        pieces: dict[tuple[int, int], None] = {}
        bends: dict[tuple[int, int], int] = {}
        for a, b in sorted(edges, key=lambda edge: self.column[edge[1]] - self.column[edge[0]]):
            between = range(self.column[a] + 1, self.column[b])
            if len(self.column) - self._nodes + len(between) > MAX_BENDS:
                break
            way = []
            for layer in between:
                if (a, layer) not in bends:
                    bends[a, layer] = len(self.column)
                    self.column.append(layer)
                way.append(bends[a, layer])
            self.ways[a, b] = way
            pieces.update(dict.fromkeys(pairwise([a, *way, b])))
        return pieces

    # -- the order within the columns ------------------------------------------------

    def order(self) -> None:
        """Put each item near the middle of its neighbours, and keep the order with the fewest crossings."""
        best, fewest = [list(layer) for layer in self._layers], self._crossings()
        for sweep in range(SWEEPS):
            if not fewest:
                break
            if sweep % 2:
                walk, neighbours = range(len(self._layers) - 2, -1, -1), self._after
            else:
                walk, neighbours = range(1, len(self._layers)), self._before
            position = self._positions()
            for layer in walk:
                self._sort(self._layers[layer], neighbours, position)
            crossings = self._crossings()
            if crossings < fewest:
                best, fewest = [list(layer) for layer in self._layers], crossings
        self._layers = best

    def _sort(self, layer: list[int], neighbours: list[list[int]], position: list[int]) -> None:
        def middle(item: int) -> float:
            near = neighbours[item]
            return sum(position[other] for other in near) / len(near) if near else position[item]

        layer.sort(key=middle)
        for place, item in enumerate(layer):
            position[item] = place

    def _positions(self) -> list[int]:
        position = [0] * len(self.column)
        for layer in self._layers:
            for place, item in enumerate(layer):
                position[item] = place
        return position

    def _crossings(self) -> int:
        """Pairs of pieces that cross: ends that stand above ends of earlier pieces."""
        position = self._positions()
        count = 0
        for layer in self._layers:
            seen: list[int] = []
            for item in layer:
                ends = sorted(position[other] for other in self._after[item])
                count += sum(len(seen) - bisect_right(seen, end) for end in ends)
                seen = sorted(seen + ends)
        return count

    # -- heights ---------------------------------------------------------------------

    def rows(self) -> list[float]:
        """The height of each item: as near to its neighbours as order and room allow."""
        row = [0.0] * len(self.column)
        for layer in self._layers:
            for item, place in zip(layer, self._spread(layer, [0.0] * len(layer)), strict=True):
                row[item] = place
        last = len(self._layers) - 1
        for walk in (range(1, last + 1), range(last - 1, -1, -1), range(1, last + 1)):
            for number in walk:
                layer = self._layers[number]
                wanted = [self._wanted(item, row) for item in layer]
                for item, place in zip(layer, self._spread(layer, wanted), strict=True):
                    row[item] = place
        top = min((row[layer[0]] - self._room(layer[0]) / 2 for layer in self._layers if layer), default=0.0)
        return [round(place - top, 3) for place in row]

    def _wanted(self, item: int, row: list[float]) -> float:
        near = [*self._before[item], *self._after[item]]
        return sum(row[other] for other in near) / len(near) if near else row[item]

    def _room(self, item: int) -> float:
        return 1.0 if item < self._nodes else BEND_ROOM

    def _spread(self, layer: Sequence[int], wanted: Sequence[float]) -> list[float]:
        """Heights nearest to the wanted ones that keep the order and overlap nowhere.

        Items that would overlap become a block, which stands where its members want it on average.
        """
        offsets, offset = [], 0.0
        for before, item in pairwise([None, *layer]):
            assert item is not None
            offset += 0.0 if before is None else (self._room(before) + self._room(item)) / 2
            offsets.append(offset)
        blocks: list[tuple[float, int]] = []  # the sum of the places wanted for the block's top, and its size
        for place, offset in zip(wanted, offsets, strict=True):
            total, size = place - offset, 1
            while blocks and blocks[-1][0] / blocks[-1][1] > total / size:
                above, members = blocks.pop()
                total, size = total + above, size + members
            blocks.append((total, size))
        tops = [total / size for total, size in blocks for _ in range(size)]
        return [top + offset for top, offset in zip(tops, offsets, strict=True)]
