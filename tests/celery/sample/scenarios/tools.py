import os
from contextlib import contextmanager
from functools import partial

from celery import uuid
from shop import tasks
from shop.notes import TIMEOUT, describe, note, read, until, wait_for

SCENARIOS = {}


def scenario(function=None, *, alone=False, slow=False):
    """Register a scenario. ``alone`` runs it before the concurrent ones; ``slow`` starts it early among them."""
    if function is None:
        return partial(scenario, alone=alone, slow=slow)
    function.alone, function.slow = alone, slow
    assert function.__name__ not in SCENARIOS
    SCENARIOS[function.__name__] = function
    return function


def get(result, **options):
    return result.get(timeout=TIMEOUT, interval=0.1, **options)


def raised(function, *args, **kwargs):
    """Return the exception that a call raises."""
    try:
        value = function(*args, **kwargs)
    except Exception as error:
        return error
    raise AssertionError(f"Expected an exception, got {value!r}")


def outcome(result):
    """Wait for a task, and return its state and its return value or exception."""
    value = get(result, propagate=False)
    return [result.state, describe(value)]


def failure(result):
    """Wait for a task, and return its state and the type of its exception."""
    value = get(result, propagate=False)
    return [result.state, type(value).__name__]


def wait_for_state(result, state):
    until(lambda: result.state == state, lambda: f"state {state}, found {result.state}")


def events(result, retries=0):
    """Wait for an attempt of an audited task to finish, and return its signals and hooks in order."""
    key = f"{result.id}.{retries}"
    until(lambda: any(event[0] == "task_postrun" for event in read(key)), lambda: f"postrun in {read(key)}")
    return read(key)


def round_trip():
    """Run a task, so that one sent earlier by mistake has the chance to run too."""
    get(tasks.add.delay(0, 0))


def kill(key):
    """Make a task that called ``crash_once(key)`` kill its process."""
    wait_for(key)
    round_trip()  # Celery sends the task again if the process dies before the worker learns that it started.
    note(f"{key}.kill")


@contextmanager
def busy_worker():
    """Occupy every slot of the worker. Yield a function that frees exactly one."""
    key, slots = uuid(), int(os.environ["SCENARIO_SLOTS"])
    results = [tasks.occupy_slot.delay(key, number) for number in range(slots)]
    try:
        wait_for(key, slots)
        yield lambda: note(f"{key}.0")
    finally:
        for number in range(slots):
            note(f"{key}.{number}")
    for result in results:
        get(result)
