"""Settlement releases or dooms every workflow member, regardless of the order of transactions."""

from __future__ import annotations

from datetime import datetime

import pytest

from django_belay.contract.actions import Retry, Subject
from django_belay.contract.outcome import Changes
from django_belay.contract.settlement import Member
from tests.model.explorer import Counterexample, Exploration, explore
from tests.model.workflows import Workflows, World, is_final


def held(job_id: int, name: str, deps: str, *ignore: str) -> Member:
    return Member(job_id=job_id, name=name, state="held", deps=tuple(deps), ignore=ignore)


ROOTS = (Member(job_id=1, name="a", state="ready"), Member(job_id=2, name="b", state="ready"))
# c depends on a and b, d runs after b regardless of its outcome, and e depends on c and d.
MEMBERS = (*ROOTS, held(3, "c", "ab"), held(4, "d", "b", "failed", "cancelled"), held(5, "e", "cd"))


def check_model(workflows: Workflows, **operator: int) -> Exploration[World]:
    start = workflows.start(**operator)
    return explore(start, workflows.moves, find_violation=workflows.find_violation, is_final=is_final)


def test_settlement_is_independent_of_order() -> None:
    workflows = Workflows(members=MEMBERS)
    result = check_model(workflows)
    print(f"{result.worlds:,} worlds, {len(result.final_worlds):,} final")
    assert result.worlds > 200
    for world in result.final_worlds:
        doomed = [workflows.find_failed_dependency(member, world.states) is not None for member in MEMBERS]
        assert [state == "cancelled" for state in world.states] == doomed


@pytest.mark.release
def test_workflow_settles_despite_concurrent_cancel_and_retry() -> None:
    result = check_model(Workflows(members=MEMBERS), cancels=1, retries=2)
    print(f"{result.worlds:,} worlds, {len(result.final_worlds):,} final")
    assert result.worlds > 10_000


def test_workflow_is_left_unsettled_without_lock() -> None:
    with pytest.raises(Counterexample, match="unsettled") as excinfo:
        check_model(Workflows(members=MEMBERS, locks=False))
    print(excinfo.value)


def test_retry_without_hold_runs_despite_failed_dependency() -> None:
    def retry(job: Subject, now: datetime) -> Changes:
        return Retry().get_changes(job._replace(has_deps=False), now)

    with pytest.raises(Counterexample, match="c runs although") as excinfo:
        check_model(Workflows(members=MEMBERS, retry=retry), retries=1)
    print(excinfo.value)
