"""Where nodes and lines stand: nothing overlaps, what is needed stands left, few lines cross."""

from __future__ import annotations

from itertools import combinations, pairwise

from hypothesis import given
from hypothesis import strategies as st

from django_belay.admin.graph.layout import Layout, arrange


def crossings(layout: Layout[str]) -> int:
    """Pairs of straight lines between the same two columns that cross."""
    ends = [
        (layout.positions[line.source], layout.positions[line.target])
        for line in layout.lines
        if not line.bends and not line.is_back
    ]
    return sum(
        (a.row - c.row) * (b.row - d.row) < 0
        for (a, b), (c, d) in combinations(ends, 2)
        if (a.column, b.column) == (c.column, d.column)
    )


def test_what_is_needed_stands_left() -> None:
    layout = arrange("dcba", [("a", "b"), ("a", "c"), ("b", "d"), ("c", "d")])
    assert {key: place.column for key, place in layout.positions.items()} == {"a": 0, "b": 1, "c": 1, "d": 2}
    assert (layout.columns, layout.rows) == (3, 2)
    assert layout.positions["a"].row == layout.positions["d"].row == 1  # in the middle of its neighbours


def test_a_late_start_stands_next_to_what_needs_it() -> None:
    layout = arrange("abcx", [("a", "b"), ("b", "c"), ("x", "c")])
    assert layout.positions["x"].column == 1


def test_lines_are_untangled() -> None:
    crossed = [(one, other) for one, other in zip("abcdef", "uvwxyz"[::-1], strict=True)]
    assert crossings(arrange("abcdefuvwxyz", crossed)) == 0


def test_a_long_line_goes_around_the_nodes_between() -> None:
    layout = arrange("abc", [("a", "b"), ("b", "c"), ("a", "c")])
    (bend,) = next(line.bends for line in layout.lines if (line.source, line.target) == ("a", "c"))
    assert bend.column == 1
    assert abs(bend.row - layout.positions["b"].row) > 0.5


def test_a_circle_is_closed_by_one_line_that_goes_back() -> None:
    layout = arrange("abc", [("a", "b"), ("b", "c"), ("c", "a")])
    assert [(line.source, line.target) for line in layout.lines if line.is_back] == [("c", "a")]


def test_double_lines_and_those_to_nowhere_are_left_out() -> None:
    layout = arrange("ab", [("a", "b"), ("a", "b"), ("a", "a"), ("a", "z")])
    assert [(line.source, line.target) for line in layout.lines] == [("a", "b")]


def test_nothing_is_a_picture_too() -> None:
    assert arrange([], []) == Layout(positions={}, lines=(), columns=0, rows=0)


NODES = st.integers(0, 14)


@given(st.lists(st.tuples(NODES, NODES), max_size=40))
def test_any_graph_is_drawn_without_overlaps(edges: list[tuple[int, int]]) -> None:
    layout = arrange(range(15), edges)
    assert layout == arrange(range(15), edges)
    columns: dict[int, list[float]] = {}
    for place in layout.positions.values():
        columns.setdefault(place.column, []).append(place.row)
        assert 0.49 <= place.row <= layout.rows - 0.49
        assert 0 <= place.column < layout.columns
    for rows in columns.values():
        rows.sort()
        assert all(lower - upper >= 0.99 for upper, lower in pairwise(rows))
    for line in layout.lines:
        source, target = layout.positions[line.source], layout.positions[line.target]
        assert (source.column > target.column) == line.is_back
        step = -1 if line.is_back else 1
        between = range(source.column + step, target.column, step)
        assert [bend.column for bend in line.bends] == list(between)
