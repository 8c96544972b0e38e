"""Helpers that ``test_forced_retry.py`` shares with other test modules."""

import pytest

from django_belay.engine.durable import failures
from django_belay.engine.durable.calls import handlers
from tests.integration.api.programs import do, fail_once, finish, start

# An earlier release's marker identifies only the handler's last call.
with_several_calls = pytest.mark.parametrize("fail", ["current"], indirect=True)


@pytest.fixture(params=["current", "released"])
def fail(request):
    """Return a function that runs a job until it fails. An earlier release's marker has no value."""

    def run(function):
        with pytest.MonkeyPatch.context() as patch:
            if request.param == "released":
                patch.setattr(failures, "asdict", lambda handled: None)
                patch.setattr(handlers.Handlers, "_enter", lambda *args: None)
            handle = start(function)
            assert finish(handle) == "failed"
        return handle

    return run


def deliver(work=fail_once, handler=lambda: do("error")):
    do("prepare")
    try:
        work()
    except Exception:
        handler()
        raise
