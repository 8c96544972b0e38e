"""A paid order and a service that can be down, for the tests of accidents."""

from io import StringIO

import pytest
from django.core.management import call_command

from django_belay import step
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.integration.api.programs import deploy, done, failures

down = set()


class Declined(Exception):
    pass


@pytest.fixture(autouse=True)
def outage(clock):
    """Make ``ship()`` fail until the test clears ``down``."""
    down.clear()
    down.add("ship")


@step
def refund():
    done.append("refund")


@step(undo=refund)
def charge():
    done.append("charge")


@step
def ship(what: str = "ship"):
    failures[what] += 1
    if what in down:
        raise ConnectionError(f"{what} is down, at call {failures[what]}")
    done.append(what)


def buy(ctx):
    charge()
    ship()


def run(function=buy, **options):
    """Run a job until it finishes or is frozen."""
    handle = deploy(function, **options).enqueue()
    drain(with_scheduled=True)
    return handle.refresh()


def belay_jobs(*arguments):
    wait_for_index()
    call_command("belay_jobs", *map(str, arguments), stdout=(out := StringIO()), stderr=out)
    return out.getvalue()


def unfreeze(handle):
    """Take the one action, run all jobs and return the job's state."""
    belay_jobs("unfreeze", "--auto-frozen")
    drain(with_scheduled=True)
    return handle.refresh().state


def resume(handle):
    """Unfreeze a job by its ID, run all jobs and return its state."""
    belay_jobs("unfreeze", handle.id)
    drain(with_scheduled=True)
    return handle.refresh().state


def rerun(handle):
    """Retry a job by its ID, run all jobs and return its state."""
    belay_jobs("retry", handle.id)
    drain(with_scheduled=True)
    return handle.refresh().state


def repair(handle):
    down.clear()
    return unfreeze(handle)
