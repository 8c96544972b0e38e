"""The tasks of the guide to django.tasks as a user writes them; checked by mypy and pyright, not run."""

# mypy: warn-unused-ignores
# pyright: reportUnnecessaryTypeIgnoreComment=error, reportMissingModuleSource=false

from __future__ import annotations

from typing import assert_type, cast

import django_tasks
from django.tasks import TaskResultStatus, task

from django_belay import JobContext, step
from django_belay.tasks_backend import BelayTask, BelayTaskContext


@task
def send_receipt(order_id: int) -> None: ...


@task(max_attempts=3, timeout="5m", give_up_on=LookupError)
def send_reminder(order_id: int) -> None: ...


@step
def download(url: str) -> str:
    return url


@task
def research(url: str) -> str:
    return download(url)


@task(takes_context=True)
def archive(context: object, order_id: int) -> None:
    job = cast(BelayTaskContext, context).job
    assert_type(job, JobContext)
    job.log.info("Archiving order %s", order_id)


def use() -> None:
    result_id = send_receipt.enqueue(order_id=42).id
    assert_type(send_receipt.get_result(result_id).status, TaskResultStatus)
    assert_type(research.enqueue("a").return_value, str)
    archive.enqueue(order_id=42)
    send_reminder.enqueue(order_id="42")  # type: ignore[arg-type]
    cast(BelayTask, send_receipt).using(max_attempts=1).enqueue(order_id=43)
    send_receipt.using(max_attempts=1)  # type: ignore[call-arg]  # The reason for the cast.


@django_tasks.task(max_attempts=3)
def send_with_backport(order_id: int) -> None: ...


@django_tasks.task(takes_context=True)
def archive_with_backport(context: object, order_id: int) -> None:
    assert_type(cast(BelayTaskContext, context).job, JobContext)


def use_backport() -> None:
    archive_with_backport.enqueue(order_id=42)
    cast(BelayTask, send_with_backport).using(max_attempts=1).enqueue(order_id=43)
