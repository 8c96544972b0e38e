"""The round trips to PostgreSQL that each kind of workload takes, counted on the wire."""

from __future__ import annotations

import json
import re

import pytest

from tests.integration.worker import lockstep
from tests.integration.workers import StartWorker

#: The most round trips per job. A batch of ten jobs is claimed together with the previous batch's acks.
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


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.django_db(transaction=True)
def test_workloads_stay_within_their_round_trips(start_worker: StartWorker) -> None:
    worker = start_worker(code=f"from {lockstep.__name__} import main; main()", **lockstep.SETTINGS)
    assert worker.wait(300) == 0, worker.log
    counts = json.loads(re.findall(r"Round trips: (.*)", worker.log)[0])
    assert counts.keys() == BOUNDS.keys()
    assert {name: count for name, count in counts.items() if not 0 < count <= BOUNDS[name]} == {}, counts
