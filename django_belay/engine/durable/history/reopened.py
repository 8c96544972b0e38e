"""Read a step history without the failures that a job has left behind by resuming after an accident.

A record can't be deleted or overwritten. If such a call fails again, its record is therefore stored under another name.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import dropwhile

from django_belay.contract.job import Step
from django_belay.records.handled_error import list_reopened
from django_belay.records.reserved import AGAIN, FORCED


class Reopened:
    """The effect of a history's ``FORCED`` markers on its recorded failures.

    Attributes:
        steps: The records that count, under the names that a run looks up.
        stored_names: The name to store in place of each name that a former failure has taken.
        following: For each marker, the names of the records between its first failure and itself.
    """

    def __init__(self, steps: Iterable[Step]) -> None:
        self.steps: list[Step] = []
        self.stored_names: dict[str, str] = {}
        self.following: dict[str, set[str]] = {}
        for step in steps:
            if step.name.startswith(AGAIN):
                step = replace(step, name=step.name.split(":", 2)[2])
            elif step.name.startswith(FORCED):
                self._reopen(step.name, set(list_reopened(step) or ()))
            self.steps.append(step)

    def _reopen(self, marker: str, failures: set[str]) -> None:
        names = (step.name for step in self.steps)
        self.following[marker] = set(dropwhile(lambda name: name not in failures, names)) - failures
        self.steps = [step for step in self.steps if step.name not in failures]
        self.stored_names |= {name: f"{AGAIN}{len(self.following)}:{name}" for name in failures}
