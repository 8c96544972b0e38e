"""A job's recorded steps, and how far one run has replayed them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from django_belay.contract.job import Step
from django_belay.contract.names import ATTEMPT_STEP, CHILDREN_SIGNAL, is_reserved, without_until
from django_belay.contract.step_history import (
    FAILED,
    NESTED,
    RETRY,
    STARTED,
    Header,
    described_steps,
    read_header,
    read_value,
)

CHILDREN_WAIT = f"$await:{CHILDREN_SIGNAL}:"
# The reserved steps that stand for a call in the job's code.
_CALLS = ("$await:", "$clear:", "$sleep:", "$spawn:", FAILED, RETRY, STARTED)


class History:
    """An in-memory index of a step history.

    Attributes:
        steps: The steps by name, in recorded order.
        used: The names that this run has looked up, recorded or skipped.
        linked: The names of the records that belong to ``ctx`` calls inside steps.
        calls: The header of the ``@step`` call at each position.
        unreached: The recorded calls and tasks at each position that this run has not started yet.
    """

    def __init__(self, steps: Iterable[Step]) -> None:
        self.steps: dict[str, Step] = {}
        self.used: set[str] = set()
        self.linked: set[str] = set()
        self.calls: dict[str, Header] = {}
        self.unreached: defaultdict[str, set[str]] = defaultdict(set)
        self._nested: defaultdict[str, dict[str, None]] = defaultdict(dict)
        self._order: dict[str, int] = {}
        for step in steps:
            self.add(step, header := read_header(step))
            if header and header.call:
                self.unreached[header.position].add(header.call)
                if header.arguments is not None:
                    self.calls[header.position] = header
        self._loaded = list(self.steps)

    def add(self, step: Step, header: Header | None) -> None:
        self._order.setdefault(step.name, len(self._order))
        self.steps[step.name] = step
        if header and (header.parents or step.name.startswith(NESTED)):
            names = dict.fromkeys(described_steps(step))
            if step.name.startswith(NESTED):
                self.linked.update(names)
            for parent in header.parents:
                self._nested[parent].update(names)

    def order(self, name: str) -> int:
        """Return the index of a step in the history, or -1 if it is not recorded."""
        return self._order.get(name, -1)

    def nested_in(self, parent: str) -> list[str]:
        """Return the names of the records that a step's function made, at any depth."""
        return list(self._nested.get(parent, ()))

    def unused(self, parent: str | None = None) -> Iterator[str]:
        """Yield the recorded calls, of the job or of one step, that this run has not reached."""
        for name in self._loaded:
            call = without_until(name)
            is_call = not is_reserved(name) or (
                name.startswith(_CALLS) and not name.startswith(CHILDREN_WAIT)
            )
            if is_call and call not in self.used and (parent is None or call in self._nested[parent]):
                yield name

    def has_later_calls(self) -> bool:
        """Return whether this run has recorded nothing and has yet to reach the last recorded call."""
        last = next(
            (name for name in reversed(self.steps) if not name.startswith((ATTEMPT_STEP, CHILDREN_WAIT))), ""
        )
        return without_until(last) not in self.used and last in self.unused()

    def infer_nesting(self, parent: str) -> None:
        """Assign to a step the unused waits directly before it.

        The first release recorded no links. Without this, a later wait would return their payloads.
        """
        if self._nested.get(parent):
            return
        names = []
        for index in range(min(self.order(parent), len(self._loaded)) - 1, -1, -1):
            if without_until(name := self._loaded[index]) in self.used:
                break
            names.append(name)
        # A step that directly follows the start of a wait ran when the job resumed, not around the wait.
        if names and without_until(names[0]) == names[0] and any(map(self._is_old_outcome, names)):
            self.linked.update(names)
            self._nested[parent].update(dict.fromkeys(reversed(names)))

    def _is_old_outcome(self, name: str) -> bool:
        is_outcome = name.startswith("$await:") and without_until(name) == name
        return is_outcome and "version" not in read_value(self.steps[name])
