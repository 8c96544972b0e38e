"""Remember the new model instances that a replayed step saved, if its record lacks their keys, as those of 1.1 do."""

from typing import Any
from weakref import WeakKeyDictionary

from django_belay.engine.durable.arguments.argument_changes import Argument

CURE = "Return the primary key from the step, and load the instance with it."
# The description of each lost key, by the ``_state`` of its instance.
_problems: WeakKeyDictionary[object, str] = WeakKeyDictionary()


def note_replay(step: str, parameter: str, instances: list[Any]) -> None:
    problem = (
        f"Step {step!r} saved a new model instance that it received in {parameter!r}. "
        "After a replay, the instance has no primary key."
    )
    for instance in instances:
        _problems[instance._state] = problem
        # Match the state that save() left. To insert a copy, the job sets it back to True.
        instance._state.adding = False


def find_problem(argument: Argument) -> str | None:
    """Describe the first instance in an argument that has lost its key, if there is one."""
    for instance in argument.keyless:
        if instance._state in _problems:
            return _problems[instance._state]
    return None
