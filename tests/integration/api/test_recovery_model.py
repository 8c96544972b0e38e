"""Whatever an operator does after a failure, no work is undone twice, built upon once undone, or left behind.

Each seed enqueues a few orders, and then interleaves two workers with an operator who retries, forks, replaces and cancels
at random, but never forces. In another simulation, a team deploys and rolls back changed code, which must never charge or
refund a customer. ``BELAY_RECOVERY_SEEDS=500`` searches more seeds, and ``=120:121`` runs only one.
"""

import os
import random

import pytest

from django_belay.engine import outcomes
from django_belay.engine.durable.calls import keys, step_call
from django_belay.testing import _drain, override_belay, simulated_time
from tests.integration.api.recovery import shop
from tests.integration.api.recovery.deployments import DeploymentSimulation
from tests.integration.api.recovery.simulations import SagaSimulation, Simulation
from tests.integration.api.recovery.workers import LockstepExecutor, get_mortal_storage

pytestmark = [pytest.mark.needs_owner, pytest.mark.django_db(transaction=True)]

QUICK_SEEDS, FULL_SEEDS = (0, 1, 2), 30
#: Seed 19 repeats a charge that has moved, and seed 423 stops a task whose call is waiting for the job's thread.
QUICK_DEPLOYMENT_SEEDS = (0, 19, 423)


def list_seeds(quick):
    if wanted := os.environ.get("BELAY_RECOVERY_SEEDS"):
        return range(*map(int, wanted.split(":")))
    full = (pytest.param(seed, marks=pytest.mark.full) for seed in range(FULL_SEEDS) if seed not in quick)
    return [*quick, *full]


@pytest.fixture
def simulate(monkeypatch):
    monkeypatch.setattr(_drain, "storage_for_drain", get_mortal_storage)
    monkeypatch.setattr("asgiref.sync.CurrentThreadExecutor", LockstepExecutor)

    def simulate(simulation_class, seed):
        monkeypatch.setattr(outcomes, "random", random.Random(seed))  # The jitter of backoffs.
        monkeypatch.setattr(keys, "asks_on_loop", {})  # Earlier tests must not change a seed's writes.
        with simulated_time() as clock:
            simulation = simulation_class(seed, clock)
            try:
                simulation.play()
                simulation.report(seed)
            finally:
                print(*(text for _, text in simulation.ledger.events), sep="\n")
                for worker in simulation.workers:
                    worker.stop()

    return simulate


@pytest.mark.parametrize("seed", list_seeds(QUICK_SEEDS))
@pytest.mark.parametrize("simulation_class", [Simulation, SagaSimulation], ids=["on_abort", "undo"])
def test_recovery_never_makes_things_worse(simulate, simulation_class, seed):
    simulate(simulation_class, seed)


@pytest.mark.parametrize("seed", list_seeds(QUICK_DEPLOYMENT_SEEDS))
def test_deployment_never_moves_money(simulate, seed, monkeypatch):
    # Like a real worker, carry on after a job has frozen. The simulation checks the error of each run.
    monkeypatch.setattr(_drain._Drain, "_raise_if_needed", lambda drain, run: None)
    monkeypatch.setattr(step_call, "TASK_DELAY_S", 0)  # The shop creates all its tasks before one runs.
    with override_belay(STRICT_REPLAY="freeze", RATES=shop.RATES):
        simulate(DeploymentSimulation, seed)
