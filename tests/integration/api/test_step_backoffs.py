"""A job that is parked to retry a step counts as retrying, and rescheduling it ends the backoff."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from io import StringIO
from unittest.mock import Mock, patch

import pytest
from django.core.management import call_command

from django_belay import bulk, client, current_step, failures, get_job, step
from django_belay.engine.durable.calls.backoffs import Backoffs
from django_belay.exceptions import Unavailable
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job, Signal
from django_belay.problems.failing import find_failing_kinds
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, done
from tests.integration.manual_worker import claim

clock = programs.clock
pytestmark = pytest.mark.usefixtures("clock")
HOUR, DAY = 3600, 86400


def request(failures):
    done.append(current_step().attempt)
    if current_step().attempt <= failures:
        raise ConnectionError("Jane Doe is offline, password=hunter2hunter2")


charge = step(name="charge", max_attempts=4, backoff=[HOUR])(request)


@step(max_attempts=4, backoff=[HOUR])
async def acharge(failures):
    request(failures)


def plain(ctx):
    charge(2)
    ctx.sleep("pause", DAY)


async def awaited(ctx):
    await acharge(2)
    await ctx.sleep("pause", DAY)


async def beside_a_sleep(ctx):
    await asyncio.gather(acharge(2), ctx.sleep("pause", 60))


def in_a_race(ctx):
    ctx.first(work=lambda: charge(2), late=lambda: ctx.sleep("late", DAY))
    ctx.sleep("pause", DAY)


def in_a_new_run(ctx):
    @step(max_attempts=4, backoff=[HOUR], wait_in_place=5)
    def outer():
        ctx.step("inner", lambda: 1)
        request(2)

    outer()
    ctx.sleep("pause", DAY)


def start(function, **options):
    handle = deploy(function, **options).enqueue()
    drain()
    return handle


def run_now(handle):
    assert handle.reschedule(0).done
    drain()


def retrying():
    wait_for_index()
    return list(Job.objects.retrying().values_list("pk", flat=True))


def records():
    wait_for_index()
    return [*Signal.objects.filter(scope="$retrying"), *Signal.objects.filter(name="$step_errors")]


def alerts():
    wait_for_index()
    return [(item.retrying, item.attempts) for item in find_failing_kinds()]


def command(*args):
    out = StringIO()
    call_command("belay_jobs", *map(str, args), stdout=out, stderr=out)
    return out.getvalue()


@pytest.mark.first_case
@pytest.mark.parametrize("function", [plain, awaited, beside_a_sleep, in_a_race, in_a_new_run])
def test_job_is_retrying_until_its_step_succeeds(function):
    handle = start(function)
    for attempts in [1], [1, 2]:
        assert (done, retrying()) == (attempts, [handle.id])
        [group] = failures.group_failures(search="Jane Doe").groups
        assert (group.exception, group.retrying) == ("ConnectionError", 1)
        assert group.location.endswith("in request")
        assert failures.count_retrying() == {"default": 1}
        run_now(handle)
    assert (done, retrying(), records()) == ([1, 2, 3], [], [])
    before = get_job(handle.id).job
    assert (before.state, before.attempt, before.errors) == ("ready", 0, [])
    assert "sleep" in handle.reschedule(0).reason
    assert get_job(handle.id).job == before


@pytest.mark.parametrize("delay", [600, 2 * HOUR])
def test_next_attempt_runs_at_the_new_time(clock, delay):
    handle = start(plain)
    handle.reschedule(delay)
    clock.advance(delay - 1)
    drain()
    assert (done, retrying()) == ([1], [handle.id])
    assert "to retry step charge#1" in command("show", handle.id)
    clock.advance(2)
    drain()
    assert done == [1, 2]


def test_resuming_early_keeps_a_later_backoff_and_its_traceback(clock):
    handle = start(beside_a_sleep)
    run_now(handle)
    handle.freeze()
    handle.unfreeze()
    clock.advance(61)
    assert drain().runs
    assert (done, retrying()) == ([1, 2], [handle.id])
    assert "raise ConnectionError" in command("show", handle.id)


def test_backoff_beside_a_signal_wait_is_a_problem(clock):
    async def main(ctx):
        await asyncio.gather(acharge(9), ctx.wait_signal("go"))

    handle = start(main)
    for _ in range(2):
        clock.advance(HOUR + 1)
        drain()
    assert (alerts(), retrying()) == ([(1, 3)], [])
    handle.signal("go")
    drain()
    assert (done, retrying()) == ([1, 2, 3], [handle.id])


def test_backoff_that_lost_a_race_does_not_count(clock):
    def main(ctx):
        ctx.first(work=lambda: charge(9), late=lambda: ctx.sleep("late", 60))
        ctx.sleep("pause", HOUR - 61)

    handle = start(main)
    assert retrying() == [handle.id]
    clock.advance(61)
    drain()
    assert (retrying(), records()) == ([], [])


def test_problem_lasts_while_the_job_is_due_running_or_using_its_own_attempts():
    handle = start(lambda: charge(9), max_attempts=5)
    run_now(handle)
    assert alerts() == []
    run_now(handle)
    assert alerts() == [(1, 3)]
    handle.reschedule(0)
    assert alerts() == [(1, 3)]
    drain()
    assert (get_job(handle.id).job.attempt, alerts()) == (1, [(1, 3)])
    handle.reschedule(0)
    claim()
    assert alerts() == [(1, 3)]


@pytest.mark.parametrize("failures", [3, 9])
def test_records_that_an_older_worker_leaves_are_ignored(failures):
    def main(ctx):
        with suppress(ConnectionError):
            charge(failures)
        ctx.sleep("pause", DAY)

    handle = start(main)
    run_now(handle)
    run_now(handle)
    with patch.object(Backoffs, "end"):
        run_now(handle)
    assert records()
    assert (retrying(), alerts()) == ([], [])


def test_job_without_records_can_be_rescheduled():
    with patch.object(Backoffs, "_store", Mock(side_effect=Unavailable("down"))):
        handle = start(plain)
    assert (records(), get_job(handle.id).job.errors) == ([], [])
    run_now(handle)
    assert done == [1, 2]


def test_failed_job_leaves_no_records():
    handle = start(lambda: charge(9), max_attempts=1)
    assert records()
    drain(with_scheduled=True)
    assert (get_job(handle.id).state, records()) == ("failed", [])


def test_error_is_masked_and_erased():
    handle = start(plain)
    stored = str([record.payload for record in records()])
    assert "Jane Doe" in stored
    assert "hunter2" not in stored
    assert client.signals(handle.id) == []
    handle.cancel()
    client.erase_payload(handle.id)
    assert records() == []


def test_command_lists_and_retries():
    start(plain)
    assert "Jane Doe" in command("list", "--state", "retrying")
    command("retry", "--state", "retrying")
    drain()
    assert done == [1, 2]


def test_sleep_can_only_be_moved_later():
    def main(ctx):
        for number in range(20):  # A long history is read separately.
            ctx.step(str(number), lambda: 1)
        ctx.sleep("pause", HOUR)

    handle = start(main)
    assert not handle.reschedule(timedelta(0))
    assert "cannot be shortened" in command("reschedule", handle.id, "--at", "now")
    assert [result.done for result in bulk.reschedule(bulk.where(queue="default"), 60)] == [False]
    assert handle.reschedule(DAY).done
    assert handle.reschedule(2 * HOUR).done


def test_snooze_after_an_abandoned_sleep_can_be_shortened():
    def main(ctx):
        ctx.first(late=lambda: ctx.sleep("late", HOUR), go=lambda: ctx.wait_signal("go"))
        done.append("polled")
        ctx.snooze(DAY)

    handle = start(main)
    handle.signal("go")
    drain()
    run_now(handle)
    assert done == ["polled"] * 2
