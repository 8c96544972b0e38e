"""Workers and clients behind PgBouncer in transaction mode."""

from __future__ import annotations

import pytest

from tests.integration.workers import eventually
from tests.platforms.bouncer import Bouncer, supports_prepared_statements
from tests.platforms.scenario import Scenario

NOT_PREPARED = "Prepared statements are disabled because a connection pooler was detected."
NOT_LISTENING = "The connection goes through a pooler, which may not deliver notifications."


def test_pooler_is_detected_with_default_settings(scenario: Scenario, bouncer: Bouncer) -> None:
    through = bouncer.dsn(scenario.dsn)
    assert "up to date" in scenario.run("django", "belay_migrate", through=through)
    workers = [scenario.start_worker(through) for _ in range(2)]
    scenario.insert_waves(3)
    assert scenario.run("tests.platforms.client", through=through) == "64 of 64\n"
    scenario.assert_completes()
    for worker in workers:
        assert NOT_PREPARED in worker.log
        assert worker.log.count(NOT_LISTENING) == 1


def test_listen_dsn_bypasses_pooler(scenario: Scenario, bouncer: Bouncer) -> None:
    options = {"listen_dsn": scenario.dsn, "prepare": False}
    worker = scenario.start_worker(bouncer.dsn(scenario.dsn), options=options)
    scenario.insert_waves(2)
    with scenario.connect() as connection:
        query = (
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE application_name = 'belay listen' AND datname = current_database()"
        )
        eventually(lambda: connection.execute(query).fetchone() == (1,), what="one LISTEN connection")
    scenario.assert_completes()
    assert NOT_LISTENING not in worker.log


def test_prepared_statements_work_through_pooler(
    pgbouncer_path: str, scenario: Scenario, bouncer: Bouncer
) -> None:
    if not supports_prepared_statements(pgbouncer_path):
        # Skip even under --require-tools: CI uses Debian's older version if it cannot build PgBouncer.
        pytest.skip("Prepared statements need PgBouncer 1.21 or later.")
    workers = [
        scenario.start_worker(bouncer.dsn(scenario.dsn), options={"prepare": "always"}) for _ in range(2)
    ]
    scenario.insert_waves(3)
    scenario.assert_completes()
    for worker in workers:
        assert NOT_PREPARED not in worker.log
