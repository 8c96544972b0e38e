"""Random mixes of queues, jobs and outages around a step's rate limit, in virtual time.

``tests/behaviour/simulation/`` has the mixes and the five rules. ``BELAY_LIMIT_SEEDS=500`` searches more seeds, and
``=120:121`` runs only one.
"""

import os
import random
from collections import Counter
from contextlib import closing

import pytest

from tests.behaviour.simulation.mix import make_mix, make_tiers
from tests.behaviour.simulation.rules import RULES
from tests.behaviour.simulation.site import Site
from tests.behaviour.simulation.virtual_time import VirtualTime

pytestmark = pytest.mark.merge

#: Without a worker, seed 4 has no due rows. Seed 50 has standing work, and seed 104 an import in a single slot.
#: In seed 125, gathers of slow calls give way to an urgent job. In seed 31, woken jobs could fill every slot.
#: In seed 231, an urgent job is woken among jobs that have waited longer. In seed 87, jobs are woken ahead of one
#: that is owed the next slot.
MERGE_SEEDS, RELEASE_SEEDS = (4, 31, 50, 87, 104, 125, 231), 30


def list_seeds():
    if wanted := os.environ.get("BELAY_LIMIT_SEEDS"):
        return range(*map(int, wanted.split(":")))
    others = (
        pytest.param(seed, marks=pytest.mark.release)
        for seed in range(RELEASE_SEEDS)
        if seed not in MERGE_SEEDS
    )
    return [*MERGE_SEEDS, *others]


@pytest.mark.parametrize("seed", list_seeds())
@pytest.mark.parametrize("backend", ["journal", pytest.param("postgres", marks=pytest.mark.release)])
def test_waiting_job_is_served_and_seen(request, monkeypatch, backend, seed):
    mix, storage = make_mix(seed), request.getfixturevalue(f"{backend}_store")
    monkeypatch.setattr("django_belay.contract.backoff.random", random.Random(seed))
    monkeypatch.setattr("django_belay.engine.supervisor.waker.random", random.Random(seed))
    with closing(VirtualTime()) as loop:
        loop.install(monkeypatch)
        site = Site(mix, storage, loop)
        site.run()
        broken = [sentence for rule in RULES for sentence in rule(site)]
    assert not broken, f"{' '.join(broken)}\n{mix}"


@pytest.mark.release
@pytest.mark.parametrize(
    ("shapes", "tolerance"),
    [
        pytest.param([("single", 1)] * 3, 0.1, id="one call"),
        pytest.param([("loop", 8), ("loop", 3), ("single", 1)], 0.15, id="more calls in the light queues"),
        pytest.param([("loop", None)] * 3, 0.3, id="a slot for every job"),
    ],
)
@pytest.mark.parametrize("backend", ["journal", "postgres"])
def test_queues_share_a_limit_by_weight(request, monkeypatch, backend, shapes, tolerance):
    mix = make_tiers(shapes)
    with closing(VirtualTime()) as loop:
        loop.install(monkeypatch)
        site = Site(mix, request.getfixturevalue(f"{backend}_store"), loop)
        site.run()
    calls = Counter(queue.weight for at, queue in site.queues_served if 6 < at < mix.duration_s)
    assert calls == pytest.approx(
        {weight: calls.total() * weight / 14 for weight in (1, 3, 10)}, rel=tolerance
    )
