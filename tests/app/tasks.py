"""Django tasks for tests. Workers find them through autodiscovery."""

from __future__ import annotations

from typing import Any

import django

from django_belay import Cost

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task

from tests.app.worker_jobs import note


@task
def noop(*args: Any, **kwargs: Any) -> None:
    """Do nothing."""


@task
def echo(value: Any, twice: bool = False) -> Any:
    return [value, value] if twice else value


@task
def complex_value() -> Any:
    """Return a value that is not JSON serializable."""
    return object()


@task
async def echo_async(value: Any) -> Any:
    return value


@task
def fails(message: str) -> None:
    raise ValueError(message)


@task
async def fails_async(message: str) -> None:
    raise KeyError(message)


@task(takes_context=True)
def attempt(context: Any, fail_until: int = 0) -> int:
    """Fail the first ``fail_until`` attempts, then return the attempt number."""
    if context.attempt <= fail_until:
        raise ValueError(f"attempt {context.attempt}")
    return context.attempt


@task(takes_context=True)
def result_id(context: Any, *, prefix: str = "") -> str:
    return prefix + context.task_result.id


@task(takes_context=True)
def durable(context: Any, value: int) -> int:
    """Emit an event and record a step through the underlying job's context."""
    context.job.emit({"at": value})
    return context.job.step("double", lambda: value * 2, cost=Cost(usd="0.01"))


@task(takes_context=True)
async def gives_up(context: Any) -> None:
    context.job.fail("no use")


@task(priority=7, queue_name="mail")
def prioritised() -> None:
    """Do nothing, with a non-default priority and queue."""


@task(queue_name="work")
def marks(name: str) -> str:
    """Write a line that the test can read with ``site.lines(name)``."""
    return note(name, "ran")
