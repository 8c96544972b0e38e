"""Read a step history without the failures that a job has left behind by snoozing or by resuming after an accident.

A record can't be deleted or overwritten. If such a call fails again, or a handler's step runs again, its record is
therefore stored under another name.
"""

from collections.abc import Iterable
from dataclasses import replace
from itertools import dropwhile

from django_belay.contract.job import Step
from django_belay.records.handled_error import list_reopened, list_repeated
from django_belay.records.reserved import AGAIN, FORCED, SNOOZED


class Reopened:
    """The effect of a history's ``FORCED`` and ``SNOOZED`` markers on its recorded failures.

    Attributes:
        steps: The records that count, under the names that a run looks up.
        stored_names: The name to store in place of each name that a former failure has taken.
        following: For each ``FORCED`` marker, the names of the records between its first failure and itself.
        repeated: The finished steps of handlers that a retry by ID has yet to run again.
        places: For each one that has, the record that it then followed.
    """

    def __init__(self, steps: Iterable[Step]) -> None:
        self.stored_names: dict[str, str] = {}
        self.following: dict[str, set[str]] = {}
        self.repeated: set[str] = set()
        self.places: dict[str, str] = {}
        self._records: dict[str, Step] = {}
        self._count = 0
        for step in steps:
            if step.name.startswith(AGAIN):
                step = replace(step, name=step.name.split(":", 2)[2])
                if step.name in self.repeated:
                    self.repeated.remove(step.name)
                    self.places[step.name] = next(reversed(self._records))
            elif step.name.startswith(FORCED):
                failures = set(list_reopened(step) or ())
                self.following[step.name] = self._list_following(failures)
                self._reopen(failures)
                for name in self._records.keys() & list_repeated(step):
                    self.repeated.add(name)
                    self.stored_names[name] = f"{AGAIN}{self._count}:{name}"
            elif step.name.startswith(SNOOZED) and (polls := list_reopened(step)):
                self._reopen(polls)
            self._records[step.name] = step
        self.steps = list(self._records.values())

    def _list_following(self, failures: set[str]) -> set[str]:
        return set(dropwhile(lambda name: name not in failures, self._records)) - failures

    def _reopen(self, failures: Iterable[str]) -> None:
        self._count += 1
        for name in failures:
            self._records.pop(name, None)
            self.stored_names[name] = f"{AGAIN}{self._count}:{name}"
