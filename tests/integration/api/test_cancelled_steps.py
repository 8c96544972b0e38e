"""A job that is cancelled during a step gets that step's value, and stops at its next step."""

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import current_context, step
from django_belay.contract.actions import Cancel
from django_belay.engine.contexts.sync_context import get_job_run
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import ado, deploy, do, done, later

clock = programs.clock


def book():
    job_run = get_job_run(current_context())
    Group.objects.create()
    job_run.services.storage.control(Cancel(), [job_run.job.id], now=job_run.services.clock.now())
    return "seat"


def in_block(ctx):
    with transaction.atomic():
        return step(book)()


def run(main):
    handle = deploy(main).enqueue()
    drain()
    return handle.refresh().state


@pytest.mark.first_case
@pytest.mark.parametrize(
    "call",
    [
        lambda ctx: step(book)(),
        lambda ctx: ctx.step("book", book),
        lambda ctx: step(atomic=True)(book)(),
        in_block,
    ],
    ids=["step", "named", "atomic", "in a block"],
)
def test_finally_after_the_step_runs(call):
    def trip(ctx):
        seat = call(ctx)
        try:
            do("use")
        finally:
            later.enqueue(f"release {seat}")

    assert (run(trip), done) == ("cancelled", ["release seat"])


def test_finally_after_an_async_step_runs():
    @step
    async def book_async():
        return await sync_to_async(book)()

    async def trip():
        seat = await book_async()
        try:
            await ado("use")
        finally:
            await later.aenqueue(f"release {seat}")

    assert (run(trip), done) == ("cancelled", ["release seat"])


def test_job_without_another_step_succeeds():
    assert (run(lambda: done.append(step(book)())), done) == ("succeeded", ["seat"])
