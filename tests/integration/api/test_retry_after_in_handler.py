"""A ``RetryAfter`` that follows a handler's step is like any other error that the handler raises."""

import pytest

from django_belay.exceptions import RetryAfter
from django_belay.testing import drain
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import charge, down, run, ship
from tests.integration.api.programs import do, done

clock, outage = programs.clock, accidents.outage


def send():
    if down:
        raise ConnectionError
    done.append("ship")


@pytest.mark.parametrize(
    "work", [lambda ctx: ship(), lambda ctx: ctx.step("ship", send)], ids=["step", "ctx.step"]
)
def test_job_is_frozen_and_an_unfreeze_runs_the_failed_call(work):
    def buy(ctx):
        charge()
        try:
            work(ctx)
        except ConnectionError:
            do("delayed")
            raise RetryAfter(60)  # noqa: B904 - the error has only a context

    handle = run(buy)
    assert [entry.get("handler_step") for entry in handle.job.errors] == ["do"]
    down.clear()
    handle.unfreeze()
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("succeeded", ["charge", "delayed", "ship"])
