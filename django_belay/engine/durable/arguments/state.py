"""What a run remembers about the arguments of its steps, from one call to the next."""

from __future__ import annotations

import threading
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from django_belay.engine.durable.arguments.given_values import GivenValues
from django_belay.engine.durable.arguments.job_changes import JobChanges
from django_belay.engine.durable.arguments.restoration import Followed
from django_belay.engine.durable.arguments.streams import SkippedStreams


class LostChange(NamedTuple):
    """A ``part`` of an argument that lacks the change which a replayed step made to it."""

    step: str
    parameter: str
    part: object


class ArgumentState:
    """The arguments that one run has passed to steps.

    Attributes:
        followed: The new model instances that steps have received, by their ``_state``.
        given: The values that the job has given to their fields, once there is such an instance.
        lost_changes: The changes to arguments that the replay has not repeated, by the ID of the changed object.
        job_changes: What the job's own code has done to the containers that it passes to replayed calls.
        undoable: A copy and the originals of the arguments of each call with an undo, by function and enclosing steps.
        lock: Held to create ``given`` or to add to ``lost_changes``.
    """

    def __init__(self) -> None:
        self.followed: WeakKeyDictionary[object, Followed] = WeakKeyDictionary()
        self.given: GivenValues | None = None
        self.lost_changes: dict[int, LostChange] = {}
        self.job_changes = JobChanges()
        self.skipped_streams = SkippedStreams()
        self.undoable: dict[tuple[object, tuple[str, ...]], dict[str, tuple[Any, Any]]] = {}
        self.lock = threading.Lock()

    def close(self) -> None:
        """Release the job's objects."""
        self.lost_changes.clear()
        self.undoable.clear()
        self.job_changes.followed.clear()
