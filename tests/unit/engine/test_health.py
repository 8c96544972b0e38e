"""What a probe is told of a worker: only processes that should claim can be late."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from django_belay.engine.supervisor.main import oldest_claim_time
from django_belay.engine.supervisor.process_pool import PoolMember

NOW = datetime(2030, 1, 1, tzinfo=UTC)


def member(state: Any, minutes_ago: int | None) -> PoolMember:
    claimed_at = None if minutes_ago is None else NOW - timedelta(minutes=minutes_ago)
    nobody: Any = None
    return PoolMember(
        number=1, process=nobody, channel=nobody, started_at=0.0, state=state, claimed_at=claimed_at
    )


@pytest.mark.parametrize(
    ("members", "minutes_ago"),
    [
        ([], 0),
        ([member("starting", None)], 0),
        ([member("ready", 1), member("ready", 3)], 3),
        # It was replaced, and ends a job that takes an hour.
        ([member("ready", 1), member("draining", 60)], 1),
        ([member("draining", 60)], 0),
    ],
)
def test_the_slowest_process_that_claims_decides(members: list[PoolMember], minutes_ago: int) -> None:
    assert oldest_claim_time(members, now=NOW) == NOW - timedelta(minutes=minutes_ago)
