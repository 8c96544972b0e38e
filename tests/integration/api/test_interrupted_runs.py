"""A run that continues after it was interrupted or replaced does not repeat the calls of the other runs."""

import itertools

import pytest

from django_belay import client, job
from django_belay.db import storage_for_client
from django_belay.engine.run import active_run
from django_belay.exceptions import LeaseLost, Shutdown
from django_belay.storage.base import JobFilter, NewStep
from django_belay.testing import drain, simulated_time

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]

kinds = (f"interrupted.job{n}" for n in itertools.count())
reasons = pytest.mark.parametrize("reason", [LeaseLost, Shutdown])


@job(kind="interrupted.notice", queue="notices")
def notice():
    pass


def count_notices():
    return len(storage_for_client().storage.list_jobs(JobFilter(queue="notices"), limit=10))


def finish(function):
    with simulated_time() as clock:
        handle = job(kind=next(kinds))(function).enqueue()
        for _ in range(3):
            drain("default", with_scheduled=True)
            clock.advance(3600)
    assert handle.refresh().state == "succeeded"


def leave_interrupt_pending(reason):
    """Simulate an interrupt that arrives while the job connects to the database."""
    run = active_run()
    with run.uninterrupted():
        run.interrupt(reason)


@pytest.mark.first_case
@reasons
@pytest.mark.parametrize("interrupted_run", [1, 2])
def test_enqueue_with_a_pending_interrupt_is_made_once(reason, interrupted_run):
    runs, ids = itertools.count(1), []

    def main(ctx):
        ctx.step("pay", list)
        if next(runs) == interrupted_run:
            leave_interrupt_pending(reason)
        ids.append(notice.enqueue().id)
        ctx.sleep("nap", 5)

    finish(main)
    assert ids == [ids[0]] * 3
    assert count_notices() == 1


@reasons
def test_replayed_signal_with_a_pending_interrupt_does_not_replace_a_later_one(reason):
    runs = itertools.count(1)

    def main(ctx):
        ctx.step("pay", list)
        if next(runs) == 2:
            leave_interrupt_pending(reason)
        client.signal("order", "status", "paid")
        ctx.step("ship", list)
        client.signal("order", "status", "shipped")
        ctx.sleep("nap", 5)

    finish(main)
    assert [signal.payload for signal in client.signals("order")] == ["shipped"]


def test_cleanup_after_a_rejected_write_does_not_replace_that_of_the_next_run():
    def main(ctx):
        ctx.step("pay", list)
        try:
            if ctx.attempt == 1:
                raise LeaseLost
        finally:
            notice.enqueue()

    finish(main)
    assert count_notices() == 2


def test_enqueue_is_made_once_if_only_one_of_two_runs_had_to_wait_for_children():
    child = job(kind=next(kinds))(lambda: None)

    def main(ctx):
        ctx.spawn("child", child, {})
        ctx.sleep("nap", 5)
        ctx.wait_children()
        notice.enqueue()
        if ctx.attempt == 1:
            # The record of an overlapping run, which reached the wait before the child had finished.
            wait = NewStep(name="$await:$children:1:until", value=b'{"until":null,"spawns":["child"]}')
            storage_for_client().storage.put_step(ctx.id, wait, now=ctx.job.inserted_at)
            raise LeaseLost

    finish(main)
    assert count_notices() == 1
