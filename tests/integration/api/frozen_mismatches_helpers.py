"""Helpers that ``test_frozen_mismatches.py`` shares with other test modules."""

from django_belay import step
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, done, start

clock = programs.clock


@step
def refund():
    done.append("refund")


@step(undo=refund)
def charge():
    done.append("charge")


@step
def screen():
    done.append("screen")


def buy(ctx):
    charge()
    ctx.wait_signal("go")
    do("ship")


def changed(ctx):
    screen()
    buy(ctx)


def run_all():
    """Run all jobs, as workers would, and return the errors that froze them."""
    errors = []
    for _ in range(20):
        try:
            drain(with_scheduled=True)
        except Exception as error:
            errors.append(error)
        else:
            return errors
    raise AssertionError(errors)


def break_job(old=buy, new=changed, **options):
    """Start a job, deploy other code, and return the job once it has had all its attempts."""
    handle = start(old, **options)
    deploy(new, **options)
    handle.signal("go")
    run_all()
    return handle.refresh()
