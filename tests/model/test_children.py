"""A parent job always resumes, but only after all of its child jobs have finished."""

from __future__ import annotations

import pytest

from tests.model.children import Child, ChildJobs, World, find_violation, is_final
from tests.model.explorer import Counterexample, Exploration, explore


def check_model(model: ChildJobs, children: int) -> Exploration[World]:
    start = World(children=tuple(Child(f"child {number}") for number in range(1, children + 1)))
    return explore(start, model.moves, find_violation=find_violation, is_final=is_final)


def test_parent_finishes_after_its_children() -> None:
    result = check_model(ChildJobs(), 3)
    print(f"{result.worlds:,} worlds")
    assert result.worlds > 500


@pytest.mark.parametrize(
    "model",
    [ChildJobs(locks=False), ChildJobs(rechecks=False), ChildJobs(all_signal=False)],
    ids=["no lock", "no recheck", "only last child signals"],
)
def test_parent_waits_forever_without_safeguard(model: ChildJobs) -> None:
    with pytest.raises(Counterexample, match="Deadlock") as excinfo:
        check_model(model, 2)
    print(excinfo.value)
