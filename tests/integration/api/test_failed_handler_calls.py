"""A retry by ID passes over a handler's call that failed, as when one outage stops both the work and its alert."""

import pytest

from django_belay import client, current_step, step
from django_belay.exceptions import ReplayDiverged
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import charge, down, rerun, run, ship
from tests.integration.api.programs import do, done

clock, outage = programs.clock, accidents.outage


def request(what):
    if down:
        raise ConnectionError
    done.append(what)


@step
def send(what):
    request(what)


@step(max_attempts=2)
def send_patiently(what):
    request(what)


@step
def send_with_key(what):
    assert current_step().idempotency_key
    request(what)


CALLS = {
    "step": lambda ctx, what: send(what),
    "step with attempts": lambda ctx, what: send_patiently(what),
    "step with a key": lambda ctx, what: send_with_key(what),
    "named step": lambda ctx, what: ctx.step(what, request, what),
}


@pytest.mark.first_case
@pytest.mark.parametrize("has_undo", [True, False])
@pytest.mark.parametrize("has_later_call", [True, False])
@pytest.mark.parametrize("way", CALLS)
def test_retry_by_id_finishes_the_job(way, has_later_call, has_undo):
    def order(ctx):
        charge() if has_undo else do("charge")
        try:
            request("webhook")
        except ConnectionError:
            CALLS[way](ctx, "alert")
            raise
        if has_later_call:
            CALLS[way](ctx, "receipt")

    handle = run(order)
    assert (handle.state, done) == ("paused" if has_undo else "failed", ["charge"])
    down.clear()
    assert (rerun(handle), done) == ("succeeded", ["charge", "webhook", *["receipt"] * has_later_call])
    assert client.replay(handle.id).agrees


def test_retry_by_id_must_still_reach_the_call_whose_failure_was_handled():
    def order(ctx):
        do("charge")
        if "marked as failed" not in done:
            try:
                ship()
            except ConnectionError:
                do("marked as failed")
                raise

    handle = run(order)
    with pytest.raises(ReplayDiverged, match="without reaching 'ship#2'"):
        rerun(handle)
