"""Unfreezing a job that a handler's step has stopped says that it will freeze again, and what to do instead."""

import pytest

from tests.integration.api import accidents, programs
from tests.integration.api.accidents import belay_jobs, run, ship
from tests.integration.api.programs import do, later
from tests.integration.api.recorded_accidents import paid

clock, outage = programs.clock, accidents.outage


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("handler", "way_out"),
    [
        (lambda ctx: do("log"), "retry the job by its ID"),
        (lambda ctx: ctx.call(later, "refund"), "fork the job"),
    ],
)
@pytest.mark.parametrize("is_command", [True, False])
def test_unfreezing_names_the_way_out(handler, way_out, is_command, caplog):
    def shape(ctx):
        try:
            ship()
        except ConnectionError:
            handler(ctx)
            raise

    handle = run(paid(shape))
    assert "freeze again" not in belay_jobs("retry", handle.id, "--dry-run")
    caplog.clear()
    said = belay_jobs("unfreeze", handle.id) if is_command else handle.unfreeze() and caplog.text
    assert "Unless its code has changed, it will freeze again." in said
    assert way_out in said
    assert handle.refresh().state == "ready"  # Its handler may have been fixed.
    caplog.clear()
    assert handle.freeze()
    assert handle.unfreeze()
    assert "freeze again" not in caplog.text
