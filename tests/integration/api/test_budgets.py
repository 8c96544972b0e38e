"""Shared budgets and retries with a higher budget, through the public API."""

from __future__ import annotations

from datetime import UTC, datetime
from io import StringIO
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command

from django_belay import Budget, Cost, bulk, client, job, step
from django_belay.contract.job import NewJob
from django_belay.exceptions import BudgetExceeded, InvalidInput
from django_belay.testing import drain
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db


@step(cost=Cost(usd=1))
def pay() -> int:
    return 1


@job(kind="budgets.leaf", max_attempts=1)
def leaf() -> int:
    return pay() + pay()


@job(kind="budgets.branch", max_attempts=1)
async def branch(ctx) -> int:
    return sum(await ctx.map_children("leaves", leaf, [{}, {}]))


@job(kind="budgets.root", max_attempts=1)
def root(ctx, branch_usd: int | None = None, wait: bool = True) -> list[int | str]:
    budget = None if branch_usd is None else Budget(usd=branch_usd, include_children=True)
    pay()
    ctx.spawn_many("branches", branch.using(budget=budget), [{}, {}])
    results = ctx.wait_children(return_exceptions=True) if wait else []
    return [result if isinstance(result, int) else type(result).__name__ for result in results]


def run_tree(usd: int, **arguments: Any) -> Any:
    handle = root.using(budget=Budget(usd=usd, include_children=True)).enqueue(**arguments)
    drain()
    return handle


def spent(handle: Any) -> float:
    return client.get_row(handle.id).spent_usd_micros / 1_000_000


def retry_command(*arguments: Any) -> None:
    call_command("belay_jobs", "retry", *map(str, arguments), stdout=StringIO())


RETRIES = {
    "handle": lambda handle: handle.retry(budget=Budget(usd=9, include_children=True)),
    "async handle": lambda handle: async_to_sync(handle.aretry)(budget=Budget(usd=9)),
    "async client": lambda handle: async_to_sync(client.aretry)(handle.id, budget=Budget(usd=9)),
    "command": lambda handle: retry_command(handle.id, "--budget-usd", 9),
    "filter": lambda handle: retry_command("--state", "failed", "--budget-usd", 9),
}


@pytest.mark.first_case
@pytest.mark.parametrize("how", RETRIES)
def test_higher_budget_continues_a_stopped_tree(how: str) -> None:
    handle = run_tree(3)
    with pytest.raises(BudgetExceeded, match=r"spent \$4 of \$3"):
        handle.result(timeout=0)
    RETRIES[how](handle)
    drain()
    assert (handle.result(timeout=0), spent(handle)) == ([4, 4], 9)
    assert handle.replay().agrees


def test_nested_budgets_both_apply() -> None:
    handle = run_tree(20, branch_usd=2)
    assert (handle.result(timeout=0), spent(handle)) == (["BudgetExceeded"] * 2, 7)


@pytest.mark.release
def test_budget_outlives_a_job_that_does_not_wait() -> None:
    handle = run_tree(3, wait=False)
    assert (handle.result(timeout=0), spent(handle)) == ([], 4)
    result = handle.retry(budget=Budget(usd=9))
    drain()
    assert (result.done, result.state, spent(handle)) == (True, "succeeded", 9)


def test_retry_raises_the_budget_of_a_single_job() -> None:
    handle = leaf.using(budget=Budget(usd=0, include_children=False)).enqueue()
    drain()
    refused = handle.retry(budget=Budget(usd=2, include_children=True))
    assert (refused.state, refused.reason) == ("failed", "enqueued without include_children")
    retry_command(handle.id, "--budget-usd", "2.00", "--budget-tokens", 5)
    drain()
    assert (handle.result(timeout=0), spent(handle), client.get_row(handle.id).budget_tokens) == (2, 2, 5)


def test_bulk_retry_with_budget_orders_dependencies() -> None:
    last = NewJob(kind="budgets.leaf", workflow_id="w", wf_name="last", wf_deps=("first",), state="held")
    first = NewJob(kind="budgets.leaf", workflow_id="w", wf_name="first", budget_usd_micros=0)
    storage().insert_jobs([last, first], now=datetime.now(UTC))
    drain()
    results = bulk.retry(bulk.where(workflow_id="w"), budget=Budget(usd=2))
    assert [result.state for result in results] == ["ready", "held"]


def test_invalid_budgets_are_rejected() -> None:
    handle = leaf.enqueue()
    for budget in (5, Budget()):
        with pytest.raises(InvalidInput, match="must be a Budget"):
            client.retry(handle.id, budget=budget)
    with pytest.raises(CommandError, match="--budget-usd: 'lots' is not a number"):
        retry_command(handle.id, "--budget-usd", "lots")
    with pytest.raises(ValueError, match="requires a limit"):
        Budget(include_children=True)
