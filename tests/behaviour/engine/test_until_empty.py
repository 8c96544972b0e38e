"""How a supervisor with ``--until-empty`` decides that no work is left."""

from __future__ import annotations

import logging
from datetime import timedelta
from types import SimpleNamespace

import pytest

from django_belay import step
from django_belay.engine.supervisor.main import Supervisor, SupervisorOptions
from django_belay.engine.telemetry import worker_log
from tests.behaviour.engine.test_sweeper import StorageProxy, close
from tests.behaviour.workbench import Workbench


@pytest.fixture
def bench(store, clock):
    return Workbench(StorageProxy(store, clock), clock)


@pytest.fixture
def supervisor(bench):
    """A supervisor whose only worker process is idle."""
    supervisor = Supervisor(bench.services, lambda: 1 / 0, SupervisorOptions())
    close(supervisor)
    supervisor._pool = SimpleNamespace(members=[SimpleNamespace(state="ready", status={"idle": True})])
    return supervisor


def test_retry_that_is_claimed_during_the_check_counts_as_work(bench, supervisor, store, clock):
    assert supervisor._is_empty()
    assert bench.run_once(lambda: 1 / 0).state == "ready"
    assert not supervisor._is_empty()

    def claim_first(queues, now):
        clock.advance(timedelta(hours=1))
        bench.claim()
        return store.has_retry_ahead(queues, now=now)

    bench.storage.has_retry_ahead = claim_first
    assert not supervisor._is_empty()


def test_step_that_awaits_a_retry_is_reported(bench, supervisor, caplog):
    @step(max_attempts=2)
    def fails() -> None:
        raise ValueError

    assert bench.run_once(lambda: fails()).state == "ready"
    with caplog.at_level(logging.INFO, worker_log.name):
        assert supervisor._is_empty()
    assert "scheduled, sleeping or waiting to retry a step in queues: default" in caplog.text
