"""Reading ahead in an iterator of inputs changes neither their values nor their order."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import pytest

from django_belay.inputs import iterators
from django_belay.inputs.iterators import read_ahead


@pytest.fixture(autouse=True)
def read_ahead_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(iterators, "READ_AHEAD_FROM", 1)


@dataclass
class Box:
    number: int


def test_inputs_are_as_the_iterator_yielded_them() -> None:
    def reuse() -> Iterator[dict[str, Any]]:
        box, numbers, seen, input = Box(0), [], set(), {}
        for n in range(8):
            box.number = n
            numbers.append(n)
            seen.add(n)
            input.update(n=n, nested={"pair": (numbers, seen)}, box=box if n % 3 == 0 else None)
            yield input

    assert list(map(deepcopy, read_ahead(reuse()))) == list(map(deepcopy, reuse()))


def test_circular_input_is_left_to_the_encoder() -> None:
    input: dict[str, Any] = {}
    input["self"] = input
    assert list(read_ahead(iter([{}, input])))[1] is input
