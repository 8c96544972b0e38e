"""A child job would outlive a rollback, so it can't be started inside ``atomic()``."""

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import client, current_async_context, step
from django_belay.exceptions import ConfigurationError
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, done, finish, last_error, later, start

clock = programs.clock

PAYOUT = {"what": "payout"}
WAYS = {
    "spawn": lambda ctx: ctx.spawn("payout", later, PAYOUT),
    "spawn_many": lambda ctx: ctx.spawn_many("payout", later, [PAYOUT]),
    "map_children": lambda ctx: ctx.map_children("payout", later, [PAYOUT]),
    "call": lambda ctx: ctx.call(later, "payout"),
    "in a step": lambda ctx: ctx.step("pay", lambda: ctx.call(later, "payout")),
    "async": lambda ctx: async_to_sync(call_async)(),
}


async def call_async():
    await current_async_context().call(later, "payout")


def run_until_refused(function, **options):
    handle = deploy(function, **options).enqueue()
    with pytest.raises(ConfigurationError, match=r"inside atomic\(\).*after the block"):
        drain(raise_failures=True)
    drain(with_scheduled=True)
    assert (handle.refresh().state, list(client.list_jobs(kind=later.kind))) == ("paused", [])
    return handle


@pytest.mark.first_case
@pytest.mark.parametrize("spawn", WAYS.values(), ids=WAYS)
def test_job_freezes_until_the_spawn_has_left_the_block(spawn):
    def main(ctx):
        do("charge")
        ctx.on_abort(do, "refund")
        try:
            with transaction.atomic():
                Group.objects.create()
                spawn(ctx)
        except Exception:
            do("refund")

    def fixed(ctx):
        do("charge")
        ctx.on_abort(do, "refund")
        spawn(ctx)

    handle = run_until_refused(main, freeze_on_error=False)
    assert (done, Group.objects.count()) == (["charge"], 0)
    assert "programs.later" in last_error(handle)
    deploy(fixed)
    handle.unfreeze()
    assert (finish(handle), done) == ("succeeded", ["charge", "payout"])


def test_atomic_step():
    run_until_refused(lambda ctx: step(name="pay", atomic=True)(lambda: WAYS["spawn"](ctx))())


def test_async_job_in_a_block():
    @sync_to_async
    @transaction.atomic
    def pay():
        async_to_sync(call_async)()

    async def main():
        await pay()

    run_until_refused(main)


def test_calls_that_start_no_child_job_are_allowed():
    def main(ctx):
        with transaction.atomic():
            ctx.spawn_many("none", later, [])
            later.enqueue("enqueued")
            transaction.on_commit(lambda: ctx.spawn("payout", later, PAYOUT))
        ctx.wait_children("payout")

    assert (finish(start(main)), done) == ("succeeded", ["enqueued", "payout"])
