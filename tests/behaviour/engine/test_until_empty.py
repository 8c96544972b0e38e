"""How a supervisor with ``--until-empty`` decides that no work is left."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace

from django_belay.engine.supervisor.main import Supervisor, SupervisorOptions
from tests.behaviour.engine.test_sweeper import StorageProxy, close
from tests.behaviour.workbench import Workbench


def test_retry_that_is_claimed_during_the_check_counts_as_work(store, clock):
    storage = StorageProxy(store, clock)
    bench = Workbench(storage, clock)
    supervisor = Supervisor(bench.services, lambda: 1 / 0, SupervisorOptions())
    close(supervisor)
    supervisor._pool = SimpleNamespace(members=[SimpleNamespace(state="ready", status={"idle": True})])
    assert supervisor._is_empty()
    assert bench.run_once(lambda: 1 / 0).state == "ready"
    assert not supervisor._is_empty()

    def claim_first(queues, now):
        clock.advance(timedelta(hours=1))
        bench.claim()
        return store.has_retry_ahead(queues, now=now)

    storage.has_retry_ahead = claim_first
    assert not supervisor._is_empty()
