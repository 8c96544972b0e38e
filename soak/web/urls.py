"""The site's pages. Each takes its arguments as a JSON object and returns JSON."""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Callable
from contextlib import nullcontext
from decimal import Decimal
from typing import Any

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import URLPattern, path

from django_belay import Budget, Unique, Workflow, client
from django_belay.jobs import JobFunction
from soak.driver.rows import NewJob
from soak.worker import changes, features
from soak.worker import jobs as contract_jobs

from . import jobs
from .calls import LAST_TOKEN, Call
from .models import Visit

KINDS = {
    value.kind: value
    for module in (jobs, contract_jobs, features, changes)
    for value in vars(module).values()
    if isinstance(value, JobFunction)
}
urlpatterns: list[URLPattern] = []


def page(function: Callable[..., Any]) -> Callable[..., Any]:
    def view(request: HttpRequest) -> JsonResponse:
        return JsonResponse(function(**json.loads(request.body)), safe=False)

    urlpatterns.append(path(function.__name__, view))
    return function


@page
def home() -> bool:
    """Read the database without using jobs."""
    return Visit.objects.exists()


@page
def status(job_id: int) -> list[Any]:
    """Read a job, as a progress bar does."""
    handle = client.get(job_id)
    return [handle.state, handle.published()]


@page
def visit(**fields: Any) -> int | None:
    """Write a row and make a call. Return the ID of the job, if the call enqueues one."""
    call = Call(**fields)
    if call.kill == "at random":
        timer = threading.Timer(random.uniform(0, 0.02), jobs.kill_process)
        timer.start()
    with transaction.atomic() if call.is_atomic else nullcontext():
        if call.kill == "after the commit":
            jobs.kill_after_commit()
        Visit.objects.create(token=call.token)
        job_id = _make_call(call)
        if call.kill == "before the commit":
            jobs.kill_process()
        if call.rolls_back:
            transaction.set_rollback(True)
    if call.kill == "at random":
        timer.join()  # The kill must not interrupt another request.
    return job_id


def _make_call(call: Call) -> int | None:
    match call.action:
        case "enqueue":
            return jobs.receipt.enqueue(call.token).id
        case "order":
            return jobs.order.enqueue(call.token).id
        case "signal":
            client.signal(call.target, f"call {call.token}", call.token)
        case "send":
            client.send(call.target, call.token)
        case "cancel":
            client.cancel(call.target)
    return None


@page
@transaction.atomic
def close() -> None:
    """Let the orders finish, and enqueue the job that marks the end of the run."""
    client.signal(jobs.SCOPE, "close")
    jobs.receipt.enqueue(LAST_TOKEN)


@page
@transaction.atomic
def insert(rows: list[dict[str, Any]]) -> list[int]:
    """Enqueue a group of the soak test's jobs. Return their IDs, unless they are unique or in a workflow."""
    group = [NewJob(**row) for row in rows]
    if group[0].workflow_id:
        flow = Workflow(id=group[0].workflow_id)
        for new in group:
            flow.add(new.wf_name, _configure(new), deps=new.wf_deps, **new.input)
        flow.enqueue()
        return []
    handles = [_configure(new).enqueue(**new.input) for new in group]
    return [] if group[0].unique_key else [handle.id for handle in handles]


def _configure(new: NewJob) -> JobFunction[..., Any]:
    options: dict[str, Any] = {"queue": new.queue, "max_attempts": new.max_attempts}
    if new.unique_key:
        options["unique"] = Unique(new.unique_key, scope="always")
    if new.budget_usd_micros:
        options["budget"] = Budget(usd=Decimal(new.budget_usd_micros) / 1_000_000)
    return KINDS[new.kind].using(**options)


@page
def signal(job_id: int, name: str, payload: Any) -> None:
    client.signal(job_id, name, payload)
