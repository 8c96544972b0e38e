"""Helpers that ``test_advice.py`` shares with other test modules."""

import json

from django_belay import client, job, step
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import do, done, fail_once
from tests.integration.commands.jobs_helpers import command
from tests.integration.commands.show_helpers import list_commands, show


def start(function, **options):
    return programs.start(function, **{"max_attempts": 1, **options})


def follow(job_id, choice=0):
    """Run a printed command, and return the state of the job that it retried or created."""
    words = list_commands(show(job_id))[choice]
    result = json.loads(command(*words, "--format", "json"))
    drain(with_scheduled=True)
    return client.get(result.get("id", job_id)).state


@step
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


@job(kind="advice.child", max_attempts=1)
def child(ctx, name: str, depth: int = 0):
    if name == "undone":
        ctx.on_abort(do, "undo")
    return ctx.call(child, name, depth - 1) if depth else do(name, flaky=True)
