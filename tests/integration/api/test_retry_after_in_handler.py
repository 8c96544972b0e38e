"""A ``RetryAfter`` that follows a handler's step can only lead to the same failure, with or without ``from``."""

import pytest

from django_belay import client, step
from django_belay.exceptions import RetryAfter, SignalTimeout
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import charge, down, rerun, run, ship
from tests.integration.api.programs import do, done, failures

clock, outage = programs.clock, accidents.outage


def send():
    if down:
        raise ConnectionError
    done.append("ship")


def buy(work):
    def order():
        charge()
        try:
            work()
        except ConnectionError:
            do("delayed")
            raise RetryAfter(60)  # noqa: B904 - the error has only a context

    return order


@pytest.mark.parametrize("work", [send, ship])
def test_no_attempt_is_spent_and_a_retry_by_id_runs_the_failed_call(work):
    handle = run(buy(work))
    assert [entry.get("handler_step") for entry in handle.job.errors] == ["do"]
    down.clear()
    assert (rerun(handle), done) == ("succeeded", ["charge", "delayed", "ship"])


def test_the_attempts_of_an_enclosing_step_are_not_spent_either():
    order = step(name="order", max_attempts=4)(buy(ship))
    handle = run(lambda: order())
    assert len(handle.job.errors) == 1
    assert not [one for one in client.get_steps(handle.id) if one.name.startswith("$retry:order#1:")]


def test_a_fallback_step_that_is_throttled_is_retried():
    @step(max_attempts=1)
    def ship_by_post():
        failures["post"] += 1
        if failures["post"] == 1:
            raise RetryAfter(60)
        done.append("post")

    def order():
        try:
            ship()
        except ConnectionError:
            do("delayed")
            ship_by_post()

    assert (run(order).state, done) == ("succeeded", ["delayed", "post"])


def test_a_handler_of_a_timeout_can_poll():
    def order(ctx):
        try:
            ctx.wait_signal("paid", timeout=0)
        except SignalTimeout:
            if down:
                down.clear()
                raise RetryAfter(60) from None
        do("paid")

    assert (run(order).state, done) == ("succeeded", ["paid"])


def test_without_a_step_in_the_handler_the_failed_step_is_retried():
    def order():
        try:
            ship()
        except ConnectionError:
            down.clear()
            raise RetryAfter(60) from None

    assert (run(order).state, done) == ("succeeded", ["ship"])
