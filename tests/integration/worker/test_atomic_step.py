"""``ctx.step(..., atomic=True)`` commits the function's ORM writes together with the step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from django.contrib.auth.models import Group
from django.db import connection, transaction

from django_belay import current_step, db, step
from django_belay.contract.actions import Cancel
from django_belay.contract.job import Lease
from django_belay.contract.money import Cost
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.storage.base import NewStep
from django_belay.testing.clock import SimClock
from tests.behaviour.workbench import Workbench

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres, pytest.mark.merge]


@pytest.fixture
def bench() -> Iterator[Workbench]:
    storage = db.storage_for_worker(pool_size=3)
    yield Workbench(storage, SimClock())
    storage.close()


def groups() -> list[str]:
    return sorted(Group.objects.values_list("name", flat=True))


def create(name: str) -> str:
    Group.objects.create(name=name)
    return name


def test_writes_and_step_commit_together(bench: Workbench) -> None:
    row = bench.run_once(lambda ctx: ctx.step("a", create, "x", atomic=True, cost=Cost(tokens=3)))
    assert (row.state, row.spent_tokens, groups()) == ("succeeded", 3, ["x"])
    assert [record.name for record in bench.storage.get_steps(row.id)] == ["$saved:a:1", "a"]


def test_cost_is_counted_for_the_history(bench: Workbench) -> None:
    with mock.patch.object(bench.services.rollups, "add") as add:
        bench.run_once(lambda ctx: ctx.step("a", create, "x", atomic=True, cost=Cost(tokens=3)))
    add.assert_called_once_with("default", "k", ["tokens"], 3)


def test_exception_rolls_back_writes_and_step(bench: Workbench) -> None:
    def body() -> None:
        create("x")
        raise ValueError("after the insert")

    row = bench.run_once(lambda ctx: ctx.step("a", body, atomic=True))
    assert (row.state, groups(), bench.storage.get_steps(row.id)) == ("ready", [], [])


def test_writes_roll_back_if_another_attempt_recorded_the_step(bench: Workbench) -> None:
    def body(ctx: JobContext) -> str:
        create("ours")
        theirs = NewStep(name="a", value=b'"theirs"')
        bench.storage.put_step(ctx.id, theirs, now=bench.clock.now())
        return "ours"

    row = bench.run_once(lambda ctx: ctx.step("a", body, ctx, atomic=True))
    assert (row.state, row.result, groups()) == ("succeeded", b'"theirs"', [])


def test_writes_roll_back_if_the_id_now_belongs_to_another_job(bench: Workbench) -> None:
    def body() -> None:
        create("x")
        connection.cursor().execute("UPDATE belay_jobs SET inserted_at = inserted_at + '5 s'")

    bench.define(lambda ctx: ctx.step("a", body, atomic=True))
    job_id = bench.add()
    assert (bench.execute(), groups(), bench.storage.get_steps(job_id)) == (None, [], [])


def test_unserializable_value_rolls_back_writes(bench: Workbench) -> None:
    def body() -> Any:
        create("x")
        return object()

    assert bench.run_once(lambda ctx: ctx.step("a", body, atomic=True)).state == "failed"
    assert groups() == []


def test_atomic_step_is_rejected_inside_a_transaction(bench: Workbench) -> None:
    def job(ctx: JobContext) -> None:
        with transaction.atomic():
            ctx.step("a", create, "x", atomic=True)

    row = bench.run_once(job)
    assert (row.state, groups()) == ("failed", [])
    assert "transaction" in row.errors[0]["error"]


def test_lease_can_be_renewed_during_the_step(bench: Workbench) -> None:
    """The job's row is locked only between the step's insert and the commit."""
    renewed: list[bool] = []

    def body(ctx: JobContext) -> None:
        create("x")
        lease = Lease.from_job(ctx.job)
        until = bench.clock.now() + bench.services.options.lease_ttl
        renewed.append(lease.key in bench.storage.renew_leases([lease], until=until).renewed)

    bench.run_once(lambda ctx: ctx.step("a", body, ctx, atomic=True))
    assert renewed == [True]


def test_cancel_during_the_step_takes_effect_after_the_commit(bench: Workbench) -> None:
    def body(ctx: JobContext) -> None:
        create("x")
        bench.storage.control(Cancel(reason="operator"), [ctx.id], now=bench.clock.now())

    def job(ctx: JobContext) -> None:
        ctx.step("a", body, ctx, atomic=True)
        ctx.step("b", create, "y")

    row = bench.run_once(job)
    assert (row.state, groups()) == ("cancelled", ["x"])


def test_step_function_rolls_back_each_failed_attempt(bench: Workbench) -> None:
    @step(atomic=True, max_attempts=2, backoff=[0])
    def insert() -> float:
        create(str(current_step().attempt))
        return 1 / (current_step().attempt - 1)

    assert (bench.run_once(lambda: insert()).state, groups()) == ("succeeded", ["2"])


def test_cost_of_an_unserializable_value_is_not_rolled_back(bench: Workbench) -> None:
    row = bench.run_once(lambda ctx: ctx.step("a", object, atomic=True, cost=Cost(tokens=3)))
    assert (row.state, row.spent_tokens) == ("failed", 3)
