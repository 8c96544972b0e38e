"""Small jobs over real models, for the tests of the rules of replay."""

from collections import Counter

import pytest

from django_belay import client, conf, job, step
from django_belay.exceptions import StepMismatch
from django_belay.problems import find_problems
from django_belay.registry import registry
from django_belay.testing import drain, simulated_time

done = []
failures = Counter()


@pytest.fixture(autouse=True)
def clock(db, restore_registry):
    done.clear()
    failures.clear()
    with simulated_time() as clock:
        yield clock


@pytest.fixture
def old_records(monkeypatch):
    """Neither record nor restore new model instances, like release 1.1."""
    monkeypatch.setattr(
        "django_belay.engine.durable.step_calls.argument_watch.find_new_instances", lambda *_: None
    )


def fail_once(key=None):
    failures[key] += 1
    if failures[key] == 1:
        raise ConnectionError


@step
def do(what, flaky: bool = False):
    if flaky:
        fail_once(what)
    done.append(what)
    return what


@step(max_attempts=1)
def do_in_retry(what):
    """Fail the job's attempt at the first call, so that its retry replays the earlier steps."""
    fail_once(what)
    done.append(what)
    return what


@step
async def ado(what):
    done.append(what)
    return what


@job(kind="programs.later")
def later(what):
    done.append(what)
    return what


def deploy(function, kind="programs.main", **options):
    """Register a function in place of the one that has its kind or its aliases."""
    for name in (kind, *options.get("aliases", ())):
        registry._by_kind.pop(name, None)
    return job(kind=kind, **{"max_attempts": 3, "backoff": [1], **options})(function)


def start(function, **options):
    """Run a job until it first stops."""
    handle = deploy(function, **options).enqueue()
    drain()
    return handle


def finish(handle, **options):
    """Send the signal ``go``, run all jobs and return the job's state."""
    handle.signal("go")
    drain(with_scheduled=True, **options)
    return handle.refresh().state


def expire_leases():
    """Reclaim the jobs whose runs have crashed, without running any."""
    conf.clock().advance(3600)
    drain("unused")


def freezes(handle, **options):
    """Send the signal ``go``, run jobs until one meets a mismatch and return whether this job is frozen."""
    with pytest.raises(StepMismatch):
        finish(handle, **options)
    return handle.refresh().state == "paused"


def cancel_frozen(handle):
    """Run all jobs, cancel this one once an accident has frozen it and run its compensations."""
    assert finish(handle) == "paused"
    handle.cancel()
    drain(with_scheduled=True)
    assert handle.refresh().state == "cancelled"


def last_error(handle):
    return handle.refresh().job.errors[-1]["error"]


def reported():
    """Return the text of the problems about the job's kind and its jobs, or an empty string."""
    return "".join(
        problem.text for problem in find_problems() if f"{problem.key}:".startswith("diverged:programs.main:")
    )


def cleanup_jobs():
    return list(client.list_jobs(kind="$cleanup:programs.main"))
