"""Work that a deadline or a shared budget stops is reported once."""

from datetime import timedelta

import pytest

from django_belay import Budget, Cost, client, conf, job, step
from django_belay.exceptions import Snooze
from django_belay.failures import group_failures
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.problems import find_problems
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, fail_once

clock = programs.clock
OPTIONS = {"deadline": "1h", "max_attempts": 99, "backoff": [1000]}


def warnings():
    wait_for_index()
    return [problem.text for problem in find_problems() if problem.level == "warning"]


def miss_deadline(handle):
    drain(with_scheduled=True)
    conf.clock().advance(7200)
    drain()
    assert handle.refresh().state == "cancelled"


@job(kind="lost.deliver", max_attempts=99, backoff=[1000])
def deliver():
    raise ConnectionError


@step(max_attempts=99, backoff=[1000])
def call():
    raise ConnectionError


def errs(ctx):
    raise ConnectionError


def errs_in_a_step(ctx):
    call()


def waits_for_an_erring_child(ctx):
    ctx.call(deliver)


def waits(ctx):
    ctx.wait_signal("go")


def errs_once_and_waits(ctx):
    fail_once()
    ctx.wait_signal("go")


def errs_once_and_sleeps(ctx):
    fail_once()
    ctx.sleep("nap", 9000)


def errs_once_and_polls_a_child(ctx):
    fail_once()
    ctx.spawn("source", source)
    ctx.snooze(9000)


def errs_once_and_polls(ctx):
    fail_once()
    ctx.snooze(600)


@job(kind="lost.poll", backoff=[1000])
def poll():
    fail_once()
    raise Snooze(conf.clock().now() + timedelta(seconds=600))


def waits_for_a_polling_child(ctx):
    ctx.call(poll)


def polls_and_then_errs(ctx):
    if ctx.job.attempt == 2 and conf.clock().now() < ctx.job.inserted_at + timedelta(seconds=1500):
        ctx.snooze(600)
    raise ConnectionError


def retries_a_step_once_and_waits(ctx):
    do("it", flaky=True)
    ctx.wait_signal("go")


@pytest.mark.first_case
@pytest.mark.parametrize("function", [errs, errs_in_a_step, polls_and_then_errs, waits_for_an_erring_child])
def test_job_that_fails_until_a_deadline_is_a_problem_until_it_is_dismissed(function):
    miss_deadline(deploy(function, **OPTIONS).enqueue())
    kind = "lost.deliver" if function is waits_for_an_erring_child else "programs.main"
    assert warnings() == [f"1 {kind} job failed until its deadline."]
    [group] = group_failures().groups
    assert (group.kind, group.exception, group.failed) == (kind, "ConnectionError", 1)
    assert client.dismiss(Job.objects.unresolved().get().pk)
    assert warnings() == []
    assert [one.dismissed for one in group_failures(include_dismissed=True).groups] == [1]


@pytest.mark.first_case
@pytest.mark.parametrize(
    "function",
    [
        waits,
        errs_once_and_waits,
        errs_once_and_sleeps,
        errs_once_and_polls_a_child,
        errs_once_and_polls,
        waits_for_a_polling_child,
        retries_a_step_once_and_waits,
    ],
)
def test_job_that_is_only_late_is_no_problem(function):
    miss_deadline(deploy(function, **OPTIONS).enqueue())
    assert warnings() == []


def test_retry_ends_the_problem_even_if_the_job_is_late_again():
    handle = deploy(errs, **OPTIONS).enqueue()
    miss_deadline(handle)
    deploy(waits, **OPTIONS)
    handle.retry(deadline="1h")
    wait_for_index()
    assert not Job.objects.unresolved()
    miss_deadline(handle)
    assert warnings() == []


@step(cost=Cost(usd=1))
def read():
    pass


@job(kind="lost.source")
def source():
    read()


@pytest.mark.release
def test_exceeded_budget_is_the_failure_of_its_own_job():
    def research(ctx):
        ctx.map_children("sources", source, [{}] * 6, return_exceptions=True)

    handle = deploy(research, budget=Budget(usd=2)).enqueue()
    drain()
    assert warnings() == ["1 programs.main job failed."]
    handle.retry(budget=Budget(usd=6))
    drain()
    assert (warnings(), Job.objects.succeeded().count()) == ([], 7)


@pytest.mark.first_case
@pytest.mark.parametrize("remedy", ["retry", "clear"])
def test_exceeded_budget_of_a_job_that_has_succeeded_is_one_problem(remedy):
    def research(ctx):
        for number in range(6):
            ctx.spawn(f"source-{number}", source)

    handle = deploy(research, budget=Budget(usd=2)).enqueue()
    drain()
    [text] = warnings()
    assert text.startswith(f"Job {handle.id} (programs.main) has exceeded its budget")
    assert text.endswith(f"belay_signal clear '$over_budget' {handle.id}")
    if remedy == "retry":
        handle.retry(budget=Budget(usd=6))
    else:
        client.clear_signal("$over_budget", str(handle.id))
    assert warnings() == []


def test_budget_of_a_child_is_its_own_failure():
    def research(ctx):
        ctx.spawn("source", source.using(budget=Budget(usd="0.5")))

    deploy(research, budget=Budget(usd=2)).enqueue()
    drain()
    assert warnings() == ["1 lost.source job failed."]
