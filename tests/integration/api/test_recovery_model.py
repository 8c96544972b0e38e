"""Whatever an operator does after a failure, no work is undone twice, built upon once undone, or left behind.

Each seed enqueues a few orders, and then interleaves two workers with an operator who retries, unfreezes, forks, replaces and
cancels at random, but never forces a fork. In another simulation, a team deploys and rolls back changed code, which must never charge or
refund a customer. A third adds lasting bugs, outages and crashes, after which only a decision may undo work. In these three,
``replay()`` must accept each job that a run leaves unfinished, unless its code has changed, and must store nothing. A fourth
has handlers that call steps, trees of jobs, group actions and pruning. A fifth has handlers around
plain code, which call steps, named steps and child jobs, also in threads. A sixth stops trees of jobs with deadlines,
replacing calls and cancellations. The last test plays the first two kinds of program on the previous release too, and with an
upgrade from it, and compares the outcomes.

``BELAY_RECOVERY_SEEDS=500`` searches more seeds, and ``=120:121`` runs only one. ``BELAY_PREVIOUS_RELEASE``
and ``BELAY_NEW_RELEASE`` name other commits to compare.
"""

import os
import random
import re
from uuid import uuid4

import psycopg
import pytest

from django_belay.engine.durable.calls import keys
from django_belay.engine.durable.step_calls import step_call
from django_belay.engine.endings import outcomes
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.testing import _drain, override_belay, simulated_time
from tests.compat.previous import MissingCommit
from tests.compat.scenario import PREVIOUS_RELEASE
from tests.integration.api.recovery import shop
from tests.integration.api.recovery.accidents import AccidentSimulation
from tests.integration.api.recovery.comparison import start_comparison
from tests.integration.api.recovery.deployments import DeploymentSimulation
from tests.integration.api.recovery.handlers import HandlerSimulation
from tests.integration.api.recovery.incidents import IncidentSimulation
from tests.integration.api.recovery.simulations import SagaSimulation, Simulation
from tests.integration.api.recovery.stops import LEASE_S, StopSimulation, sweep_if_wanted
from tests.integration.api.recovery.workers import LockstepExecutor, get_mortal_storage
from tests.prerequisites import ROOT, missing_tool

MERGE_SEEDS, RELEASE_SEEDS = (0, 1, 2), 15
#: Seed 19 repeats a charge that has moved, and seed 423 stops a task whose call is waiting for the job's thread.
MERGE_DEPLOYMENT_SEEDS = (0, 19, 423)
#: Seed 19 crashes on the last attempt, and seed 55 has a bug in a child job. Seeds 93 and 142 rename an unanswered
#: payment and move one into a child job. Seed 107 rolls back over a guard that leads into a child job.
MERGE_ACCIDENT_SEEDS = (19, 55, 93, 107, 142)
#: Seed 1 prunes while a refund is owed. Seed 5 has a handler's step, and a failed child of a refunded order. Seed 10 has a
#: bug that ``retry_on`` leaves out, seed 15 a child's work that stays, seed 39 a timeout, and seed 97 a refund by hand.
MERGE_INCIDENT_SEEDS = (1, 5, 10, 15, 39, 41, 97)
#: Seed 11 crashes after a refund for an error that has no record.
MERGE_HANDLER_SEEDS = (0, 11)
#: On the journal, seed 0 has competing calls and undos that wait for a child, seed 83 runs the cleanup jobs of two aborts,
#: and seed 30 stops a tree that has a frozen job.
MERGE_STOP_SEEDS, RELEASE_STOP_SEEDS = (0, 83), (30,)
#: Seed 4 adds a guarded step before one that has read its attempt, and seed 21 refreshes a new instance, which
#: ``replay()`` must then restore. Seed 26 saves a new instance in ``ctx.step()``.
MERGE_COMPARISON_SEEDS = (4, 21, 26)
#: The seeds below 500 that show a breaking change, with the first line that differs and the changelog's sentence.
WAITS_FOR_UNDOS = (
    "A parent, a dependent and the next job with the same unique key wait for a failed job's undos."
)
ACCEPTED_DIFFERENCES = {
    97: ("+job 1 is awaiting", WAITS_FOR_UNDOS),
    164: ("-job 3 is failed: JobFailed", WAITS_FOR_UNDOS),
    486: ("+job 1 runs its finally block", "After a retry by ID, a step in `finally` runs again"),
}


def list_seeds(for_merge, for_release=()):
    if wanted := os.environ.get("BELAY_RECOVERY_SEEDS"):
        return range(*map(int, wanted.split(":")))
    others = (
        pytest.param(seed, marks=pytest.mark.release)
        for seed in (*range(RELEASE_SEEDS), *for_release)
        if seed not in for_merge
    )
    return [*for_merge, *others]


@pytest.fixture
def simulate(monkeypatch):
    monkeypatch.setattr(_drain, "storage_for_drain", get_mortal_storage)
    monkeypatch.setattr("asgiref.sync.CurrentThreadExecutor", LockstepExecutor)
    # Like a real worker, carry on after a job has frozen. The simulation checks the error of each run.
    monkeypatch.setattr(_drain._Drain, "_raise_if_needed", lambda drain, run, **options: None)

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


@pytest.mark.first_case
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("seed", list_seeds(MERGE_SEEDS))
@pytest.mark.parametrize("simulation_class", [Simulation, SagaSimulation], ids=["on_abort", "undo"])
def test_recovery_never_makes_things_worse(simulate, simulation_class, seed):
    simulate(simulation_class, seed)


@pytest.fixture
def simulate_shop(simulate, monkeypatch):
    monkeypatch.setattr(step_call, "TASK_DELAY_S", 0)  # The shop creates all its tasks before one runs.
    return simulate


@pytest.mark.first_case
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("seed", list_seeds(MERGE_DEPLOYMENT_SEEDS))
def test_deployment_never_moves_money(simulate_shop, seed):
    with override_belay(RATES=shop.RATES):
        simulate_shop(DeploymentSimulation, seed)


@pytest.mark.first_case
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("seed", list_seeds(MERGE_ACCIDENT_SEEDS))
def test_only_a_decision_undoes_work(simulate_shop, seed):
    with override_belay(RATES=shop.RATES):
        simulate_shop(AccidentSimulation, seed)


@pytest.mark.django_db(transaction=True)
@pytest.mark.filterwarnings("ignore:Job .* needs attention:RuntimeWarning")
@pytest.mark.parametrize("seed", list_seeds(MERGE_INCIDENT_SEEDS))
def test_only_a_stated_decision_undoes_an_order(simulate_shop, seed):
    with override_belay(MAX_ATTEMPTS=2):
        simulate_shop(IncidentSimulation, seed)


@pytest.mark.django_db(transaction=True)
@pytest.mark.filterwarnings("ignore:Job .* needs attention:RuntimeWarning")
@pytest.mark.parametrize("seed", list_seeds(MERGE_HANDLER_SEEDS))
def test_nothing_that_a_handler_refunded_is_delivered(simulate_shop, seed):
    simulate_shop(HandlerSimulation, seed)


@pytest.mark.django_db(transaction=True)
@pytest.mark.filterwarnings("ignore:Job .* needs attention:RuntimeWarning")
@pytest.mark.parametrize("seed", list_seeds(MERGE_STOP_SEEDS, RELEASE_STOP_SEEDS))
def test_work_is_stopped_as_a_whole(simulate_shop, monkeypatch, seed):
    monkeypatch.setattr(Sweeper, "reconcile", sweep_if_wanted)
    with override_belay(MAX_ATTEMPTS=2, LEASE_TTL=LEASE_S):
        simulate_shop(StopSimulation, seed)


@pytest.fixture(scope="module")
def empty_database(request, tmp_path_factory):
    """The settings of a database for the two releases, which use the journal if it is SQLite."""
    if request.config.getoption("--belay-storage") == "journal":
        options = {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA synchronous = OFF"}
        name = str(tmp_path_factory.mktemp("database") / "db.sqlite3")
        yield {"ENGINE": "django.db.backends.sqlite3", "NAME": name, "OPTIONS": options}
        return
    server, name = request.getfixturevalue("postgres_server"), f"belay_comparison_{uuid4().hex}"
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
        connection.execute(f"ALTER DATABASE {name} SET synchronous_commit = off")
    yield {**server.django_settings(), "NAME": name, "CONN_MAX_AGE": None}
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture(scope="module")
def comparison(empty_database, tmp_path_factory, pytestconfig):
    commits = (
        os.environ.get("BELAY_PREVIOUS_RELEASE") or PREVIOUS_RELEASE,
        os.environ.get("BELAY_NEW_RELEASE"),
    )
    try:
        with start_comparison(*commits, tmp_path_factory.mktemp("releases"), empty_database) as comparison:
            yield comparison
    except MissingCommit as error:
        missing_tool(pytestconfig, str(error))


@pytest.mark.parametrize("seed", list_seeds(MERGE_COMPARISON_SEEDS, ACCEPTED_DIFFERENCES))
def test_previous_release_agrees(comparison, seed):
    difference = comparison.find_difference(seed)
    if seed in ACCEPTED_DIFFERENCES:
        line, sentence = ACCEPTED_DIFFERENCES[seed]
        assert re.findall(r"^[-+]\w.*", difference or "", re.MULTILINE)[:1] == [line], difference
        assert sentence in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    elif difference:
        pytest.fail(difference, pytrace=False)
