"""The round trips to PostgreSQL that each kind of workload takes, counted on the wire."""

from __future__ import annotations

import json
import re

import pytest

from tests.integration.worker import lockstep
from tests.integration.workers import StartWorker

pytestmark = pytest.mark.merge

#: The most round trips per job. Ten jobs share a claim, and their acks share a claim or a larger group.
BOUNDS = {
    "plain": 0.2,
    "global": 0.22,
    "rate": 0.22,
    "tenants": 0.22,
    "noisy": 0.22,
    "small-flows": 0.7,
    "children": 2.35,  # Each spawn also records a digest of its inputs.
    # These jobs run one at a time, so each has a claim of its own.
    "steps": 3 + lockstep.STEPS,
    "paid": 3 + 2 * lockstep.STEPS,  # Each step first reads the budget again.
    "messages": 4 + 3 * lockstep.STEPS,
    "orm": 5,  # Two queries, and the reset of the connection.
    "aorm": 5,
}
#: The most round trips per turn of a long job. A call includes its child's claim and ack.
#: The first turn also marks the run as one that waits in place.
TURN_BOUNDS = {"chat": 12.1, "calls": 12.1, "polls": 5.1}


@pytest.mark.postgres
@pytest.mark.django_db(transaction=True)
def test_workloads_stay_within_their_round_trips(start_worker: StartWorker) -> None:
    worker = start_worker(code=f"from {lockstep.__name__} import main; main()", **lockstep.SETTINGS)
    assert worker.wait(300) == 0, worker.log
    counts = json.loads(re.findall(r"Round trips: (.*)", worker.log)[0])
    assert counts.keys() == BOUNDS.keys()
    assert {name: count for name, count in counts.items() if not 0 < count <= BOUNDS[name]} == {}, counts
    turns = json.loads(re.findall(r"Turns: (.*)", worker.log)[0])
    for shape, bound in TURN_BOUNDS.items():
        round_trips, records = turns[shape]
        assert 0 < round_trips <= bound, (turns, counts)
        assert records == 0, turns  # No turn reads the history.
