"""The cells of the table, and what their jobs must see. ``BELAY_VALUE_SEEDS=10`` or ``=5:6`` chooses other seeds."""

import json
import os
from copy import deepcopy
from datetime import datetime, timezone
from enum import Enum
from functools import partial
from random import Random

import pytest

from tests.values.jobs import ROWS, UNTYPED_ROWS, make_value
from tests.values.shapes import SHAPES, describe, get_fields

QUEUES = {"default": 4, "results": 2, "chunks": 1}
KEY = b"k" * 32
#: The only ways in which a value may change, each with its sentence in the reference.
EXCEPTIONS = {
    "keys": "The keys of `meta` and payloads are in PostgreSQL's order",
    "result": "On the journal, the keys of a result can be sorted",
    "tuple": "A tuple without a `tuple` annotation becomes a list, unless a `@step` returns it",
    "zero": "`-0.0` can become `0.0`",
    "zone": "In a result, a `datetime` that an annotation describes keeps its offset from UTC, but not its time zone",
    "set": "A set has no order",
    "call": "`call()` and `call_kind()` don't copy their arguments",
    "on_complete": "A batch's `on_complete` job",
}
#: The rows that the exception "keys" applies to.
REORDERED_ROWS = ("meta", "signal", "message", "steering")
#: The rows that the exception "tuple" doesn't apply to.
STEP_ROWS = ("step_result", "undo_result")
#: A chunk job can't wait.
FIRST_RUN_ONLY = ("chunk_item",)


def list_cells(seed):
    """Return every cell of a seed, or for ``"sample"`` one cell of each row, which together have every shape."""
    if seed != "sample":
        return [
            f"{row}/{shape}/{seed}"
            for row in ROWS
            for shape in SHAPES
            if shape == "untyped" or row not in UNTYPED_ROWS
        ]
    typed = [row for row in ROWS if row not in UNTYPED_ROWS]
    shapes = Random(0).sample(list(SHAPES), len(SHAPES)) * 2
    cells = [f"{row}/{shape}/0" for row, shape in zip(typed, shapes, strict=False)]
    return list(dict.fromkeys([*(f"{row}/untyped/0" for row in ROWS), *cells, "child_result/int_keys/0"]))


def list_seeds():
    if wanted := os.environ.get("BELAY_VALUE_SEEDS"):
        return range(*map(int, wanted.split(":")))
    return ["sample", pytest.param(1, marks=pytest.mark.release)]


def get_key_text(key):
    return str(key.value if isinstance(key, Enum) else key).encode()


def apply_exceptions(value, key_order, keeps_tuples, keeps_zones):
    """Return what a job gets for a value. ``key_order`` sorts the text of keys, or is ``None`` to keep their order."""
    apply = partial(apply_exceptions, key_order=key_order, keeps_tuples=keeps_tuples, keeps_zones=keeps_zones)
    if fields := get_fields(value):
        value = deepcopy(value)
        vars(value).update({name: apply(item) for name, item in fields.items()})
    elif isinstance(value, dict):
        keys = sorted(value, key=lambda key: key_order(get_key_text(key))) if key_order else value
        return {key: apply(value[key]) for key in keys}
    elif isinstance(value, list | tuple):
        return (type(value) if keeps_tuples else list)(map(apply, value))
    elif isinstance(value, datetime) and value.tzinfo and not keeps_zones:
        return datetime.combine(value.date(), value.time(), timezone(value.utcoffset()))
    return value


def blur(description):
    """Remove from a description what the exceptions "zero" and "set" leave open."""
    if isinstance(description, str):
        return "0.0" if description == "-0.0" else description
    items = list(map(blur, description))
    return ["set", *sorted(items[1:])] if items[0] == "set" else items


def get_expected(cell, storage):
    row = cell.partition("/")[0]
    key_order = None if row not in REORDERED_ROWS else lambda text: (len(text), text)
    if (row, storage) == ("handle_result", "journal"):
        key_order = bytes
    return blur(
        describe(apply_exceptions(make_value(cell), key_order, row in STEP_ROWS, "result" not in row))
    )


class Observer:
    """Leads the jobs that run in ``directory`` through some points, and compares what they see there."""

    def __init__(self, directory, cells, points, storage):
        self._directory, self._cells, self._storage = directory, cells, storage
        self._points, self._index = points, 0
        (directory / "points").write_text(json.dumps(points))
        (directory / "point").write_text(points[0])
        (directory / "seen").touch()

    def advance(self):
        """Go to the next point, and return the signal that lets the jobs run there."""
        self._index += 1
        (self._directory / "point").write_text(self._points[self._index])
        return f"point-{self._index - 1}"

    def _read(self):
        return [json.loads(line) for line in (self._directory / "seen").read_text().split("\n")[:-1]]

    def list_missing(self):
        """Return the cells that have not been seen at the current point."""
        seen = {cell for cell, point, _ in self._read() if point == self._points[self._index]}
        cells = [cell for cell in self._cells if not (self._index and cell.startswith(FIRST_RUN_ONLY))]
        return [cell for cell in cells if cell not in seen]

    def check(self):
        wrong = [
            f"{cell} {point}:\n  got      {blur(description)}\n  expected {expected}"
            for cell, point, description in self._read()
            if blur(description) != (expected := get_expected(cell, self._storage))
        ]
        rows = sorted({line.partition("/")[0] for line in wrong})
        assert not wrong, "\n".join([f"{len(wrong)} values are wrong, in {rows}.", *wrong[:5]])
        assert self.list_missing() == []
