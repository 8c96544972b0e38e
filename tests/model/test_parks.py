"""A parked job never misses its signal."""

from __future__ import annotations

import pytest

from tests.model.explorer import Counterexample, Exploration, explore
from tests.model.parks import Job, Parks, Send, World, find_violation, is_final

# A workflow member that is signaled in its explicit scope, its workflow's scope and its own scope.
MEMBER = World(
    jobs=(Job(1, explicit="room", workflow_id="w", waits=2, freezes=1),),
    sends=(Send(1, "room"), Send(2, "wf:w"), Send(3, "job:1", joined=True)),
)
# A workflow member that is signaled only in its workflow's scope.
ALONE = World(jobs=(Job(1, explicit="room", workflow_id="w"),), sends=(Send(1, "wf:w"),))
# Two jobs that wait in each other's scopes.
PAIR = World(jobs=(Job(1, explicit="job:2"), Job(2, explicit="job:1")), sends=(Send(1, "job:1"),))


def check_model(parks: Parks, start: World) -> Exploration[World]:
    return explore(start, parks.moves, find_violation=find_violation, is_final=is_final)


def test_no_signal_is_lost() -> None:
    result = check_model(Parks(), MEMBER)
    print(f"{result.worlds:,} worlds, {len(result.final_worlds):,} final")
    assert result.worlds > 10_000
    assert {world.jobs[0].state for world in result.final_worlds} == {"awaiting", "succeeded"}


def test_jobs_waiting_in_each_others_scopes_do_not_deadlock() -> None:
    result = check_model(Parks(), PAIR)
    assert result.worlds > 50
    assert {job.state for world in result.final_worlds for job in world.jobs} == {"succeeded"}


@pytest.mark.parametrize(
    ("parks", "start", "message"),
    [
        (Parks(rechecks=False), ALONE, "missed its signal"),
        (Parks(locks_to_park=False), ALONE, "missed its signal"),
        (Parks(locks_to_send=False), ALONE, "missed its signal"),
        (Parks(locks_first=False), ALONE, "missed its signal"),
        (Parks(in_order=False), PAIR, "Deadlock"),
    ],
    ids=["no recheck", "first scope locked only", "no sender lock", "read before lock", "unordered locks"],
)
def test_job_waits_forever_without_safeguard(parks: Parks, start: World, message: str) -> None:
    with pytest.raises(Counterexample, match=message) as excinfo:
        check_model(parks, start)
    print(excinfo.value)
