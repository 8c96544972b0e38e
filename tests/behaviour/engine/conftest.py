from __future__ import annotations

import pytest

from tests.behaviour.engine.driver import Driver


@pytest.fixture
def driver(store, one_owner, clock):
    return Driver(store, clock)
