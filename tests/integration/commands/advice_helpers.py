"""Helpers that ``test_advice.py`` shares with other test modules."""

import json
from datetime import timedelta

import pytest

from django_belay import client, conf, job, step
from django_belay.contract.outcome import DIFFERENCE, Failed
from django_belay.exceptions import InvalidInput, StepMismatch
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import do, done, fail_once
from tests.integration.commands.jobs_helpers import command
from tests.integration.commands.show_helpers import list_commands, show
from tests.integration.manual_worker import ack, claim


def start(function, **options):
    return programs.start(function, **{"max_attempts": 1, **options})


def give_up(function, **options):
    """Start a job whose ``ConnectionError`` is a decision, so that it fails and is undone instead of freezing."""
    return start(function, give_up_on=ConnectionError, **options)


def fail_by_mismatch(handle):
    """Resume a job into a mismatch, and store that as a failure, as in the data of an earlier release."""
    with pytest.raises((StepMismatch, InvalidInput)):
        programs.finish(handle)
    entry = handle.refresh().job.errors[-1]
    handle.unfreeze()
    [row] = claim(now=conf.clock().now() + timedelta(minutes=1))
    ack(row, Failed(error={key: value for key, value in entry.items() if key != DIFFERENCE}))
    drain()


def follow(job_id, choice=0):
    """Run a printed command, and return the state of the job that it retried or created."""
    words = list_commands(show(job_id))[choice]
    result = json.loads(command(*words, "--format", "json"))
    drain(with_scheduled=True)
    return client.get(result.get("id", job_id)).state


@step(backoff=[60])
def release(what: str) -> None:
    if what == "stuck":
        fail_once(what)
    done.append(f"release {what}")


@step(undo=release)
def rent(what: str) -> None:
    done.append(what)


def order(ctx):
    ctx.on_abort(do, "mark")
    do("charge")
    do("ship", flaky=True)


@job(kind="advice.child", give_up_on=ConnectionError)
def child(ctx, name: str, depth: int = 0):
    if name == "undone":
        ctx.on_abort(do, "undo")
    return ctx.call(child, name, depth - 1) if depth else do(name, flaky=True)
