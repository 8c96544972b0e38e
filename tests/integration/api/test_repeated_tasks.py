"""A job that sends another framework's task again when it resumes gets a warning, and no other job does."""

import pytest

from django_belay import step
from django_belay.engine.durable.running_job import note_task_sent
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import ado, deploy, do, do_in_retry, fail_once, finish, reported, start

clock = programs.clock
WARNING = (
    "It sent the task 'shop.mail' in code that runs again whenever the job resumes. Send the task in a step."
)


def send():
    note_task_sent("shop.mail")


def between_steps():
    do("charge")
    send()
    do_in_retry("ship")


def before_a_wait(ctx):
    send()
    ctx.wait_signal("go")


async def before_a_sleep(ctx):
    await ado("charge")
    send()
    await ctx.sleep("packing", 60)


def in_a_step(ctx):
    step(name="send")(send)()
    ctx.wait_signal("go")


def after_the_last_wait(ctx):
    do("charge")
    ctx.wait_signal("go")
    send()
    do("ship")


def in_a_handler_that_ends_the_run(ctx):
    try:
        if ctx.attempt == 2:
            raise ConnectionError
    except ConnectionError:
        send()
        raise
    do("charge")
    fail_once()


@pytest.mark.parametrize(
    ("function", "is_repeated"),
    [
        (between_steps, True),
        (before_a_wait, True),
        (before_a_sleep, True),
        (in_a_step, False),
        (after_the_last_wait, False),
        (in_a_handler_that_ends_the_run, False),
    ],
)
def test_only_a_repeated_task_is_reported(function, is_repeated, caplog):
    assert finish(start(function)) == "succeeded"
    assert (WARNING in caplog.text, WARNING in reported()) == (is_repeated, is_repeated)


def test_interrupting_drain_issues_a_warning():
    deploy(before_a_sleep).enqueue()
    with pytest.warns(RuntimeWarning, match=WARNING):
        drain(interrupt=True, with_scheduled=True, raise_failures=True)


@pytest.mark.filterwarnings("error")
def test_warning_does_not_fail_a_test_that_turns_warnings_into_errors(caplog):
    handle = deploy(before_a_sleep).enqueue()
    drain(interrupt=True, with_scheduled=True, raise_failures=True)
    assert handle.refresh().state == "succeeded"
    assert WARNING in caplog.text
