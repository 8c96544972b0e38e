"""What a worker process's heartbeat says."""

from datetime import UTC, datetime
from unittest.mock import Mock

from django_belay.engine.options import QueueOptions
from django_belay.engine.supervisor.heartbeats import Heartbeats


def test_heartbeat_names_the_limits_from_the_command_line():
    services, sweeper = Mock(), Mock(clock_skew_s=0, **{"pruner.growing_lag": None})
    services.clock.now.return_value = datetime.now(UTC)
    services.queues.served = {"mail": QueueOptions(limit=1, is_fixed=True), "ai": QueueOptions(limit=5)}
    facts = Heartbeats(services, Mock(), sweeper).build_row(Mock(status={})).facts
    assert (facts["queues"], facts["fixed"]) == ({"mail": 1, "ai": 5}, {"mail": 1})
