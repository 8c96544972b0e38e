"""A deterministic layered layout for directed graphs.

Each node is placed in a column to the right of its dependencies, and each column is ordered to reduce edge
crossings. A cycle is drawn with one edge pointing backward.
"""

from bisect import bisect_right
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from graphlib import TopologicalSorter
from itertools import accumulate, pairwise
from typing import Final

#: Number of crossing-reduction passes. More passes make little difference.
SWEEPS: Final = 8
#: Maximum number of bends used to route edges around nodes. Beyond it, the longest edges are drawn directly.
MAX_BENDS: Final = 3_000
#: The height that a bend occupies in a column, relative to a node.
BEND_HEIGHT: Final = 0.4


@dataclass(frozen=True, slots=True)
class Position:
    """A zero-based column and a vertical center, measured in node heights."""

    column: int
    row: float


@dataclass(frozen=True, slots=True)
class Route[Key: Hashable]:
    """An edge routed through ``bends``, one for each column between its endpoints.

    Attributes:
        is_back: Whether the edge closes a cycle and therefore runs from right to left.
    """

    source: Key
    target: Key
    bends: tuple[Position, ...] = ()
    is_back: bool = False


@dataclass(frozen=True, slots=True)
class Layout[Key: Hashable]:
    """The positions of a graph's nodes and edges. ``rows`` is the total height in node heights."""

    positions: dict[Key, Position]
    routes: tuple[Route[Key], ...]
    columns: int
    rows: float


def arrange[Key: Hashable](keys: Sequence[Key], edges: Iterable[tuple[Key, Key]]) -> Layout[Key]:
    """Compute a position for each node and a route for each edge.

    Args:
        keys: The nodes. Their order breaks ties.
        edges: (dependency, dependent) pairs. Duplicates, self-loops and edges to unknown nodes are ignored.
    """
    index_by_key = {key: index for index, key in enumerate(dict.fromkeys(keys))}
    names = list(index_by_key)
    unique_edges = dict.fromkeys(
        (index_by_key[source], index_by_key[target])
        for source, target in edges
        if source in index_by_key and target in index_by_key and source != target
    )
    back = _back_edges(len(names), list(unique_edges))
    forward = [(b, a) if (a, b) in back else (a, b) for a, b in unique_edges]
    columns = _columns(len(names), forward)
    grid = _Grid(columns, forward)
    grid.order()
    rows = grid.rows()
    positions = [Position(column, row) for column, row in zip(grid.column, rows, strict=True)]
    routes = []
    for (a, b), (first, last) in zip(unique_edges, forward, strict=True):
        bends = tuple(positions[bend] for bend in grid.routes.get((first, last), ()))
        is_back = (a, b) in back
        routes.append(Route(names[a], names[b], bends[::-1] if is_back else bends, is_back))
    return Layout(
        positions=dict(zip(names, positions, strict=False)),
        routes=tuple(routes),
        columns=max(columns, default=-1) + 1,
        rows=max((place.row for place in positions), default=-0.5) + 0.5,
    )


def _find_neighbors(count: int, edges: Iterable[tuple[int, int]]) -> tuple[list[list[int]], list[list[int]]]:
    """Return the predecessors and the successors of each node."""
    predecessors: list[list[int]] = [[] for _ in range(count)]
    successors: list[list[int]] = [[] for _ in range(count)]
    for a, b in edges:
        successors[a].append(b)
        predecessors[b].append(a)
    return predecessors, successors


def _back_edges(count: int, edges: Sequence[tuple[int, int]]) -> set[tuple[int, int]]:
    """Return the edges that close a cycle, using a depth-first search."""
    predecessors, successors = _find_neighbors(count, edges)
    back_edges = set()
    state = [0] * count  # 0: unvisited, 1: on the current path, 2: finished
    for start in sorted(range(count), key=lambda node: bool(predecessors[node])):
        if state[start]:
            continue
        state[start] = 1
        route = [(start, iter(successors[start]))]
        while route:
            node, rest = route[-1]
            successor = next(rest, None)
            if successor is None:
                state[node] = 2
                route.pop()
            elif state[successor] == 1:
                back_edges.add((node, successor))
            elif not state[successor]:
                state[successor] = 1
                route.append((successor, iter(successors[successor])))
    return back_edges


def _columns(count: int, edges: Sequence[tuple[int, int]]) -> list[int]:
    """Assign each node the leftmost possible column, then move root nodes next to their dependents."""
    predecessors, successors = _find_neighbors(count, edges)
    column = [0] * count
    for node in TopologicalSorter(dict(enumerate(predecessors))).static_order():
        column[node] = max((column[other] + 1 for other in predecessors[node]), default=0)
    for node in range(count):
        if successors[node] and not predecessors[node]:
            column[node] = min(column[successor] for successor in successors[node]) - 1
    return column


def _barycenter(items: Sequence[int], places: Sequence[float]) -> float:
    return sum(places[item] for item in items) / len(items)


class _Grid:
    """The nodes and bends in each column. Bends are numbered after the nodes."""

    def __init__(self, columns: Sequence[int], edges: Sequence[tuple[int, int]]) -> None:
        self.column = list(columns)
        self.routes: dict[tuple[int, int], list[int]] = {}
        self._nodes = len(columns)
        segments = self._split(edges)
        self._predecessors, self._successors = _find_neighbors(len(self.column), segments)
        self._layers: list[list[int]] = [[] for _ in range(max(self.column, default=-1) + 1)]
        for item, layer in enumerate(self.column):
            self._layers[layer].append(item)

    def _split(self, edges: Sequence[tuple[int, int]]) -> dict[tuple[int, int], None]:
        """Split the edges into one-column segments. Long edges from the same node share their bends."""
        segments: dict[tuple[int, int], None] = {}
        bends: dict[tuple[int, int], int] = {}
        for a, b in sorted(edges, key=lambda edge: self.column[edge[1]] - self.column[edge[0]]):
            between = range(self.column[a] + 1, self.column[b])
            if len(self.column) - self._nodes + len(between) > MAX_BENDS:
                break
            route = []
            for layer in between:
                if (a, layer) not in bends:
                    bends[a, layer] = len(self.column)
                    self.column.append(layer)
                route.append(bends[a, layer])
            self.routes[a, b] = route
            segments.update(dict.fromkeys(pairwise([a, *route, b])))
        return segments

    def order(self) -> None:
        """Sort each column by the mean position of neighbors, keeping the order with the fewest crossings."""
        best, fewest = [list(layer) for layer in self._layers], self._crossings()
        for sweep in range(SWEEPS):
            if not fewest:
                break
            if sweep % 2:
                walk, neighbors = range(len(self._layers) - 2, -1, -1), self._successors
            else:
                walk, neighbors = range(1, len(self._layers)), self._predecessors
            position = self._positions()
            for layer in walk:
                self._sort(self._layers[layer], neighbors, position)
            crossings = self._crossings()
            if crossings < fewest:
                best, fewest = [list(layer) for layer in self._layers], crossings
        self._layers = best

    def _sort(self, layer: list[int], neighbors: list[list[int]], position: list[int]) -> None:
        layer.sort(key=lambda item: _barycenter(neighbors[item] or [item], position))
        for place, item in enumerate(layer):
            position[item] = place

    def _positions(self) -> list[int]:
        position = [0] * len(self.column)
        for layer in self._layers:
            for place, item in enumerate(layer):
                position[item] = place
        return position

    def _crossings(self) -> int:
        """Count the pairs of segments that cross."""
        position = self._positions()
        count = 0
        for layer in self._layers:
            seen: list[int] = []
            for item in layer:
                targets = sorted(position[other] for other in self._successors[item])
                count += sum(len(seen) - bisect_right(seen, end) for end in targets)
                seen = sorted(seen + targets)
        return count

    def rows(self) -> list[float]:
        """Return each item's vertical position, as close to its neighbors as order and spacing allow."""
        row = [0.0] * len(self.column)
        for layer in self._layers:
            for item, place in zip(layer, self._spread(layer, [0.0] * len(layer)), strict=True):
                row[item] = place
        last = len(self._layers) - 1
        for walk in (range(1, last + 1), range(last - 1, -1, -1), range(1, last + 1)):
            for number in walk:
                layer = self._layers[number]
                neighbors = (self._predecessors[item] + self._successors[item] or [item] for item in layer)
                wanted = [_barycenter(near, row) for near in neighbors]
                for item, place in zip(layer, self._spread(layer, wanted), strict=True):
                    row[item] = place
        top = min(
            (row[layer[0]] - self._height(layer[0]) / 2 for layer in self._layers if layer), default=0.0
        )
        return [round(place - top, 3) for place in row]

    def _height(self, item: int) -> float:
        return 1.0 if item < self._nodes else BEND_HEIGHT

    def _spread(self, layer: Sequence[int], wanted: Sequence[float]) -> list[float]:
        """Return the positions closest to ``wanted`` that preserve the order and do not overlap.

        Overlapping items are merged into a block, which is placed at the mean of their wanted positions.
        """
        gaps = ((self._height(above) + self._height(below)) / 2 for above, below in pairwise(layer))
        offsets = list(accumulate(gaps, initial=0.0)) if layer else []
        blocks: list[tuple[float, int]] = []  # (sum of the wanted top positions, number of items)
        for place, offset in zip(wanted, offsets, strict=True):
            total, size = place - offset, 1
            while blocks and blocks[-1][0] / blocks[-1][1] > total / size:
                above, members = blocks.pop()
                total, size = total + above, size + members
            blocks.append((total, size))
        tops = [total / size for total, size in blocks for _ in range(size)]
        return [top + offset for top, offset in zip(tops, offsets, strict=True)]
