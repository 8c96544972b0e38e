"""Report the use of a new model instance that a replayed step had saved, and that now has no primary key.

A worker reports only a second insert, because a later step may not need the key. A test also reports other uses.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from django_belay.engine.durable.history.arguments import Argument

if TYPE_CHECKING:
    from django_belay.engine.durable.attempt import Attempt

CURE = "Return the primary key from the step, and load the instance with it."
# The description of each lost key, by the ``_state`` of its instance.
_problems: WeakKeyDictionary[object, str] = WeakKeyDictionary()


def note_replay(attempt: Attempt, step: str, parameter: str, instances: list[Any]) -> None:
    """Note the instances that a replayed step inserted in an earlier run."""
    problem = (
        f"Step {step!r} saved a new model instance that it received in {parameter!r}. "
        "After a replay, the instance has no primary key."
    )
    for instance in instances:
        _problems[instance._state] = problem
        instance._state.adding = False  # As the step did. A job that wants to insert a copy sets it again.
    test = attempt.services.crash_test
    if test and test.is_key_read_later(instances):
        attempt.calls.diverge(problem, CURE)


def find_problem(instances: Iterable[Any]) -> str | None:
    """Describe the first of the instances that a replayed step inserted, if there is one."""
    for instance in instances:
        if instance._state in _problems:
            return _problems[instance._state]
    return None


def check_before_running(attempt: Attempt, argument: Argument) -> None:
    """In a test, report a step that is about to run with an instance that has lost its key."""
    if attempt.services.crash_test and (problem := find_problem(argument.keyless)):
        attempt.calls.diverge(problem, CURE)


def check_after_running(attempt: Attempt, arguments: Mapping[str, Argument]) -> None:
    """Report a step that has inserted an instance for the second time."""
    for argument in arguments.values():
        inserted = (instance for instance in argument.keyless if instance.pk is not None)
        if problem := find_problem(inserted):
            attempt.calls.diverge(problem, CURE)
