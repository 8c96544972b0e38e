"""Whatever an operator does after a failure, no work is undone twice, built upon once undone, or left behind.

Each seed enqueues a few orders, and then interleaves two workers with an operator who retries, forks, replaces and cancels
at random, but never forces. ``BELAY_RECOVERY_SEEDS=500`` searches more seeds, and ``=120:121`` runs only one.
"""

import os
import random

import pytest

from django_belay.engine import outcomes
from django_belay.testing import _drain, simulated_time
from tests.integration.api.recovery.simulations import SagaSimulation, Simulation
from tests.integration.api.recovery.workers import LockstepExecutor, get_mortal_storage

QUICK_SEEDS, FULL_SEEDS = 3, 30


def list_seeds():
    if wanted := os.environ.get("BELAY_RECOVERY_SEEDS"):
        return range(*map(int, wanted.split(":")))
    full = (pytest.param(seed, marks=pytest.mark.full) for seed in range(QUICK_SEEDS, FULL_SEEDS))
    return [*range(QUICK_SEEDS), *full]


@pytest.mark.needs_owner
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("seed", list_seeds())
@pytest.mark.parametrize("simulation_class", [Simulation, SagaSimulation], ids=["on_abort", "undo"])
def test_recovery_never_makes_things_worse(simulation_class, seed, monkeypatch):
    monkeypatch.setattr(_drain, "storage_for_drain", get_mortal_storage)
    monkeypatch.setattr("asgiref.sync.CurrentThreadExecutor", LockstepExecutor)
    monkeypatch.setattr(outcomes, "random", random.Random(seed))  # The jitter of backoffs.
    with simulated_time() as clock:
        simulation = simulation_class(seed, clock)
        try:
            simulation.play()
            simulation.report(seed)
        finally:
            print(*(text for _, text in simulation.ledger.events), sep="\n")
            for worker in simulation.workers:
                worker.stop()
