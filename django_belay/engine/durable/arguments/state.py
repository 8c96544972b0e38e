"""What a run remembers about the arguments of its steps, from one call to the next."""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

from django_belay.engine.durable.arguments.given_values import GivenValues
from django_belay.engine.durable.arguments.job_changes import JobChanges
from django_belay.engine.durable.arguments.restoration import Followed
from django_belay.engine.durable.arguments.streams import SkippedStreams


class LostChange(NamedTuple):
    """A ``part`` of an argument that lacks the change which a replayed step made to it."""

    step: str
    parameter: str
    part: object


@dataclass(slots=True)
class Receiver:
    """How many step calls an object has been the ``self`` of. ``find`` returns the object while it exists."""

    find: Callable[[], object]
    calls: int = 0


class ArgumentState:
    """The arguments that one run has passed to steps.

    Attributes:
        followed: The new model instances that steps have received, by their ``_state``.
        given: The values that the job has given to their fields, once there is such an instance.
        lost_changes: The changes to arguments that the replay has not repeated, by the ID of the changed object.
        lasting: The objects that are known to outlive the run, by ID.
        job_changes: What the job's own code has done to the containers that it passes to replayed calls.
        undoable: A copy and the originals of the arguments of each call with an undo, by function and enclosing steps.
        lock: Held to create ``given``, to add to ``lost_changes`` or to count a call.
    """

    def __init__(self) -> None:
        self.followed: WeakKeyDictionary[object, Followed] = WeakKeyDictionary()
        self.given: GivenValues | None = None
        self.lost_changes: dict[int, LostChange] = {}
        self._receivers: dict[int, Receiver] = {}
        self.lasting: dict[int, object] = {}
        self.job_changes = JobChanges()
        self.skipped_streams = SkippedStreams()
        self.undoable: dict[tuple[object, tuple[str, ...]], dict[str, tuple[Any, Any]]] = {}
        self.lock = threading.Lock()

    def count_call(self, value: object) -> Receiver:
        """Count a call of one of an object's methods."""
        with self.lock:
            receiver = self._receivers.get(id(value))
            if receiver is None or receiver.find() is not value:
                find = ref(value) if type(value).__weakrefoffset__ else lambda: value
                receiver = self._receivers[id(value)] = Receiver(find)
            receiver.calls += 1
            return receiver

    def close(self) -> None:
        """Release the job's objects."""
        self.lost_changes.clear()
        self.undoable.clear()
        self.lasting.clear()
        self._receivers.clear()
        self.job_changes.followed.clear()
