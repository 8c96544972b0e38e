from __future__ import annotations

import pytest

from django_belay.engine.durable.waits.step_waits import StepWait
from tests.behaviour.engine.driver import Driver


@pytest.fixture
def driver(store, one_owner, clock):
    return Driver(store, clock)


@pytest.fixture
def simulated_backoffs(monkeypatch, clock):
    """Make a step's wait in place advance the simulated clock instead of taking real time."""

    def split(wait):
        clock.set(max(wait.until, clock.now()))
        yield 0

    monkeypatch.setattr(StepWait, "_split", split)
