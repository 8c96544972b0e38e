"""The rows that a periodic sweep reads do not grow with the number of jobs."""

from datetime import timedelta

import pytest

from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.storage.postgres import sweeps
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.engine.sweeper_helpers import StorageProxy
from tests.behaviour.postgres.claim_plan_helpers import (  # noqa: F401 - fixtures
    NOW,
    assert_reads_few_rows,
    connection,
    database_params,
    explain,
    explain_generic,
    session,
)
from tests.behaviour.postgres.sweep_plans_helpers import JOBS, SIGNALS
from tests.behaviour.workbench import Workbench

#: Jobs of each kind.
COUNT = 3_000


@pytest.mark.parametrize("statistics", ["none", pytest.param("current", marks=pytest.mark.release)])
def test_sweep_reads_a_fixed_number_of_rows(connection, session, monkeypatch, statistics):  # noqa: F811
    monkeypatch.setattr(sweeps, "PAGE_SIZE", 20)
    monkeypatch.setattr(sweeps, "MAX_CHANGES", 20)
    connection.execute("ALTER TABLE belay_jobs SET (autovacuum_enabled = false)")
    connection.execute("ALTER TABLE belay_signals SET (autovacuum_enabled = false)")
    for insert in (JOBS, SIGNALS):
        connection.execute(insert, {"count": COUNT, "now": NOW - timedelta(minutes=2)})
    if statistics == "current":
        connection.execute("VACUUM ANALYZE belay_jobs, belay_signals")
    connection.execute("SET enable_seqscan = off")  # As on a worker's own connections.
    executed, run = [], session.run

    def record(name, params=None):
        executed.append((name, params or {}))
        return run(name, params)

    monkeypatch.setattr(session, "run", record)
    clock = SimClock(NOW)
    sweeper = Sweeper(Workbench(StorageProxy(PostgresStore(session), clock), clock).services)
    assert sweeper.reconcile(complete=False) == 0
    names = {name for name, _ in executed}
    assert names >= {"find_waiters", "find_stranded_messages", "find_stalled_workflows", "mark_late_signals"}
    executed.append(("find_needing_cleanup", {"since": NOW, "limit": 200}))
    for name, params in executed:
        if (name, params.get("since")) == ("find_needing_cleanup", NOW - sweeps.FIRST_WINDOW):
            continue  # It reads each job that has failed since the previous sweep.
        for get_plan in (explain, explain_generic):
            assert_reads_few_rows(get_plan(connection, name, params), name, get_plan.__name__)
