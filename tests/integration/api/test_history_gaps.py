"""Changed code runs no step at a position that an earlier run left unfinished and got past."""

import asyncio

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import replay, step
from django_belay.engine.durable.step_calls import step_call
from django_belay.exceptions import StepMismatch
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import ado, deploy, do, done, fail_once, finish, start

clock = programs.clock


@pytest.fixture(autouse=True)
def rates(clock):
    with override_belay(RATES={"scarce": "1/h"}):
        yield


@step(rate="scarce")
async def screen():
    done.append("screen")


@step
def reserve():
    Group.objects.create(name="seat")


async def screens_and_charges():
    await screen()  # The next call has to wait for the rate limit.
    await asyncio.gather(screen(), ado("charge"))


async def no_longer_screens():
    await screen()
    await asyncio.gather(ado("charge"))


async def checks_first():
    await screen()
    await ado("check")
    await asyncio.gather(screen(), ado("charge"))


def reserves_and_charges():
    with transaction.atomic():
        reserve()
        do("charge")
        fail_once()


def no_longer_reserves():
    do("charge")


def checks_before_block():
    do("check")
    reserves_and_charges()


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (screens_and_charges, no_longer_screens),
        (screens_and_charges, checks_first),
        (reserves_and_charges, no_longer_reserves),
        (reserves_and_charges, checks_before_block),
    ],
)
def test_changed_code_freezes_before_it_runs_a_step(old, new, monkeypatch):
    monkeypatch.setattr(step_call, "TASK_DELAY_S", 0)
    handle = start(old)
    before = list(done)
    assert before.count("charge") == 1

    deploy(new)
    assert not replay(handle.id).agrees
    with pytest.raises(StepMismatch, match="but an earlier run called"):
        drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("paused", before)

    deploy(old)
    handle.unfreeze()
    assert (finish(handle), done.count("charge")) == ("succeeded", 1)


def test_unchanged_code_may_make_the_later_call_after_the_unfinished_one_has_started():
    async def charges_after_a_lookup():
        await screen()
        task = asyncio.create_task(screen())
        if "charge" in done:  # As if a cache had expired.
            await asyncio.sleep(0.01)
        await ado("charge")
        await task

    handle = start(charges_after_a_lookup)
    assert (finish(handle), done) == ("succeeded", ["screen", "charge", "screen"])
    assert handle.job.errors == []


def test_rolled_back_step_may_move_if_no_later_one_is_recorded():
    def reserves():
        with transaction.atomic():
            reserve()
            fail_once()

    def checks_and_reserves():
        do("check")
        reserves()

    handle = start(reserves)
    deploy(checks_and_reserves)
    assert (finish(handle), done) == ("succeeded", ["check"])
