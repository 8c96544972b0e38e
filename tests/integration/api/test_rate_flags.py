"""The ``strict`` and ``per_key`` flags of a rate limit in the settings, at run time and in ``drain()``."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection

from django_belay import client, conf, queues
from django_belay.contract.admission import Rate
from django_belay.engine.queue_table import QueueTable, rows_from_json, rows_to_json
from django_belay.exceptions import InvalidQueue
from django_belay.models import Queue
from django_belay.testing import drain, override_belay, simulated_time
from tests.app import jobs
from tests.integration.api.queues_helpers import command, effective
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

RATE = {"allowed": 2, "period": 60, "estimate": 1}
FLAGGED = {**RATE, "strict": True, "per_key": True}
SHARED = {**RATE, "resource": "api"}
TENANT = ["meta", "tenant"]


def get_worker_rate(queue: str) -> Rate:
    """Return the rate limit that a worker process applies if it serves only this queue."""
    table = QueueTable(conf.worker_options().with_queues({queue: None}))
    table.apply(rows_from_json(rows_to_json(storage().list_queues(), node="n")))
    return table.get_limits(queue).rate


def test_flags_reach_workers_but_not_the_rate_that_other_programs_read() -> None:
    info = queues.put("ai", rate=FLAGGED, partition=TENANT)
    assert info.opts == {"rate": FLAGGED, "partition": TENANT}
    assert get_worker_rate("ai") == Rate(allowed=2, period_s=60, strict=True, per_key=True)
    stored = Queue.objects.get(name="ai").opts
    assert stored["rate"] == RATE
    assert conf.get().journal or stored == {"rate": RATE, "partition": TENANT}
    assert {info.name for info in queues.list()} == {"ai", *conf.get().queues}
    queues.pause("ai")
    assert effective("ai")["rate"] == FLAGGED


@pytest.mark.parametrize("deletes", [False, True])
def test_flags_go_with_their_override(deletes: bool) -> None:
    with simulated_time():
        queues.put("ai", rate=FLAGGED, partition=TENANT)
        assert not deletes or queues.delete("ai")
        assert queues.put("ai", rate=RATE).opts == {"rate": RATE}


def test_override_by_another_program_replaces_the_flags() -> None:
    queues.put("ai", rate=FLAGGED, partition=TENANT)
    if conf.get().journal:
        storage().put_queue("ai", {"rate": RATE}, now=datetime.now(UTC))
    else:
        with connection.cursor() as cursor:
            cursor.execute("UPDATE belay_queues SET updated_at = updated_at + interval '1 second'")
    assert effective("ai")["rate"] == RATE


def test_command_sets_flags() -> None:
    assert '"strict"' in command("put", "ai", "--rate=2/m", "--per-key", "--partition=meta:tenant")
    assert effective("ai")["rate"] == FLAGGED
    assert "per_key" in command("list")
    with pytest.raises(CommandError, match="require --rate"):
        command("put", "ai", "--strict")
    with pytest.raises(CommandError, match="has no 'partition'"):
        command("put", "ai", "--rate=2/m", "--per-key", "--dry-run")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rate": {**RATE, "strict": 1}}, "cannot be 1"),
        ({"rate": FLAGGED}, "has no 'partition'"),
        ({"rate": {**FLAGGED, "strict": False}, "partition": TENANT}, "cannot be False"),
        ({"rate": {**SHARED, "period": 5}}, "'a', 'b' share the resource 'api'"),
        ({"rate": {**SHARED, "per_key": True}, "partition": TENANT}, "differ in 'period' or 'per_key'"),
    ],
)
def test_invalid_flags_are_rejected(options: dict[str, Any], message: str) -> None:
    strict = {"a": {"rate": {**SHARED, "strict": "yes"}}}
    problems = conf.read({"QUEUES": {**strict, "b": options}})[1]
    assert message in problems[-1].message
    with override_belay(QUEUES=strict), pytest.raises(InvalidQueue, match=message):
        queues.put("b", **options)
    assert not storage().list_queues()


@override_belay(QUEUES={"ai": {"partition": TENANT}})
def test_override_can_use_the_partition_in_the_settings() -> None:
    assert queues.put("ai", rate=FLAGGED).effective.limits.has_key_rates


@override_belay(QUEUES={"a": {"rate": {**SHARED, "strict": True}}, "b": {"rate": SHARED}})
def test_resource_is_strict_if_any_of_its_queues_is() -> None:
    assert get_worker_rate("b").strict
    assert effective("b")["rate"]["strict"]
    queues.put("a", rate=RATE)
    assert not get_worker_rate("b").strict


@override_belay(QUEUES={"ai": {"rate": {**RATE, "per_key": True}, "partition": TENANT}})
def test_override_keeps_the_flags_in_the_settings() -> None:
    lowered = Rate(allowed=1, period_s=20, strict=True, per_key=True)
    assert queues.put("ai", rate={"allowed": 1, "period": 20}).effective.limits.rate == lowered
    for flag in ("strict", "per_key"):
        with pytest.raises(InvalidQueue, match=f"rate.{flag} cannot be False"):
            queues.put("ai", rate={**RATE, flag: False})
    assert get_worker_rate("ai") == lowered


@override_belay(QUEUES={"a": {"rate": {**SHARED, "strict": True}}})
def test_queues_that_cannot_share_a_strict_resource_admit_nothing() -> None:
    # As another SDK could.
    storage().put_queue("b", {"rate": {**SHARED, "period": 5}}, now=datetime.now(UTC))
    assert [get_worker_rate(name).allowed for name in "ab"] == [0, 0]
    assert "admits no jobs" in queues.get("a").problems[0]


@override_belay(QUEUES={"default": {"rate": FLAGGED, "partition": TENANT}})
def test_drain_applies_a_strict_limit_to_each_key() -> None:
    with simulated_time() as clock:
        for tenant in "aaaab":
            jobs.echo.using(meta={"tenant": tenant}).enqueue(1)
        assert len(drain()) == 3
        clock.advance(60)
        assert len(drain()) == 0
        clock.advance(3)
        report = drain()
        assert len(report) == 2
        clock.advance(3600)
        assert client.replay(report.job_ids[0]).agrees
