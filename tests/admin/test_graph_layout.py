"""The layout algorithm for workflow and job tree diagrams."""

from __future__ import annotations

from itertools import combinations, pairwise

from hypothesis import given
from hypothesis import strategies as st

from django_belay.admin.graph.layout import Layout, arrange


def crossings(layout: Layout[str]) -> int:
    """Count the crossings of straight edges that connect the same two columns."""
    edges = [
        (layout.positions[route.source], layout.positions[route.target])
        for route in layout.routes
        if not route.bends and not route.is_back
    ]
    return sum(
        (a.row - c.row) * (b.row - d.row) < 0
        for (a, b), (c, d) in combinations(edges, 2)
        if (a.column, b.column) == (c.column, d.column)
    )


def test_dependencies_are_left_of_dependents() -> None:
    layout = arrange("dcba", [("a", "b"), ("a", "c"), ("b", "d"), ("c", "d")])
    assert {key: position.column for key, position in layout.positions.items()} == {
        "a": 0,
        "b": 1,
        "c": 1,
        "d": 2,
    }
    assert (layout.columns, layout.rows) == (3, 2)
    assert layout.positions["a"].row == layout.positions["d"].row == 1  # Centered between b and c.


def test_root_is_placed_next_to_its_dependent() -> None:
    layout = arrange("abcx", [("a", "b"), ("b", "c"), ("x", "c")])
    assert layout.positions["x"].column == 1


def test_nodes_are_reordered_to_avoid_crossings() -> None:
    crossed = [(source, target) for source, target in zip("abcdef", "uvwxyz"[::-1], strict=True)]
    assert crossings(arrange("abcdefuvwxyz", crossed)) == 0


def test_long_edge_avoids_intermediate_nodes() -> None:
    layout = arrange("abc", [("a", "b"), ("b", "c"), ("a", "c")])
    (bend,) = next(route.bends for route in layout.routes if (route.source, route.target) == ("a", "c"))
    assert bend.column == 1
    assert abs(bend.row - layout.positions["b"].row) > 0.5


def test_cycle_has_one_back_edge() -> None:
    layout = arrange("abc", [("a", "b"), ("b", "c"), ("c", "a")])
    assert [(route.source, route.target) for route in layout.routes if route.is_back] == [("c", "a")]


def test_duplicate_self_and_dangling_edges_are_ignored() -> None:
    layout = arrange("ab", [("a", "b"), ("a", "b"), ("a", "a"), ("a", "z")])
    assert [(route.source, route.target) for route in layout.routes] == [("a", "b")]


def test_empty_graph() -> None:
    assert arrange([], []) == Layout(positions={}, routes=(), columns=0, rows=0)


NODES = st.integers(0, 14)


@given(st.lists(st.tuples(NODES, NODES), max_size=40))
def test_nodes_never_overlap(edges: list[tuple[int, int]]) -> None:
    layout = arrange(range(15), edges)
    assert layout == arrange(range(15), edges)
    columns: dict[int, list[float]] = {}
    for position in layout.positions.values():
        columns.setdefault(position.column, []).append(position.row)
        assert 0.49 <= position.row <= layout.rows - 0.49
        assert 0 <= position.column < layout.columns
    for rows in columns.values():
        rows.sort()
        assert all(lower - upper >= 0.99 for upper, lower in pairwise(rows))
    for route in layout.routes:
        source, target = layout.positions[route.source], layout.positions[route.target]
        assert (source.column > target.column) == route.is_back
        step = -1 if route.is_back else 1
        between = range(source.column + step, target.column, step)
        assert [bend.column for bend in route.bends] == list(between)
