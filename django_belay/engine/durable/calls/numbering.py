"""Give each durable call other than a ``@step`` call the same name in every run, and link it to its steps."""

import threading
from collections.abc import Callable

from django_belay.engine.caller.sequences import CallSequence, get_sequence
from django_belay.engine.durable.calls.legacy import may_own_unlinked_records
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.tasks import find_sequence
from django_belay.records.reserved import NESTED, STARTED
from django_belay.records.step_history import Header, join_path, read_value, unwrap


class Numbering:
    """The names and numbers that one run has given out.

    Attributes:
        named: The sequence of the latest ``ctx.step()`` call of each name.
        failed_tries: The number of the last call of each such name that has failed.
        spawn_of_child: The name of the spawn that returned each child job's ID.
        lock: Held to count a call in a sequence, which threads can share.
    """

    def __init__(self, steps: Steps, root: CallSequence) -> None:
        self._steps, self._root = steps, root
        self.named: dict[str, CallSequence] = {}
        self.failed_tries: dict[str, int] = {}
        self.spawn_of_child: dict[int, str] = {}
        self.lock = threading.Lock()
        self._highest: dict[str, int] = {}
        self._link_lock = threading.RLock()  # Held from choosing a number until its link is recorded.

    def record_started(self, sequence: CallSequence) -> None:
        """Record the unfinished calls around a sequence, so that a different call cannot reuse their records."""
        if sequence is self._root:
            return
        for outer in reversed(list(sequence.chain())):
            if outer.header and not self._steps.find(STARTED + outer.path):
                self._steps.record(STARTED + outer.path, outer.header.wrap(None))

    def qualify(self, name: str) -> str:
        """Return the stored name of a named step or spawn, which is local to the enclosing ``@step`` call."""
        step = get_sequence(self._root).step
        return name if step is None else join_path(step.name, name)

    def local_name(self, kind: str) -> str:
        """Count a call of this kind in the calling task or step, and return its name, such as ``emit#2``."""
        sequence = find_sequence(get_sequence(self._root))
        with self.lock:
            return join_path(sequence.path, f"{kind}#{sequence.count(kind)}")

    def link(self, step: str) -> None:
        """Record which steps a named step or spawn is nested in, if any."""
        sequence = get_sequence(self._root)
        if not sequence.parents:
            return
        link = NESTED + join_path(sequence.path, step)
        if not self._steps.find(link):
            self._record_link(link, sequence, step, 1)

    def number(self, step_name: Callable[[int], str]) -> int:
        """Return the number of a wait, sleep or clear. ``step_name`` gives the record's name for a number.

        Calls with the same name share one counter per job. A nested call records the number that it takes,
        and the job's own function uses the remaining numbers in order.
        """
        sequence, history, key = get_sequence(self._root), self._steps.history, step_name(1)
        with self._link_lock:
            number = sequence.count(key)
            if sequence is self._root:
                while step_name(number) in history.linked:
                    number = sequence.count(key)
            else:
                number = self._number_nested_call(sequence, step_name, number)
            self._highest[key] = max(number, self._highest.get(key, 0))
            return number

    def _number_nested_call(self, sequence: CallSequence, step_name: Callable[[int], str], count: int) -> int:
        """Return the job-wide number of a step's or task's call, which is number ``count`` among its own."""
        link = NESTED + join_path(sequence.path, step_name(count))
        recorded = self._steps.find(link)
        if recorded:
            number: int = read_value(recorded)["number"]
            return number
        number = self._find_free_number(sequence, step_name)
        return self._record_link(link, sequence, step_name(number), number)

    def _find_free_number(self, sequence: CallSequence, step_name: Callable[[int], str]) -> int:
        history, number = self._steps.history, self._highest.get(step_name(1), 0)
        may_reuse = may_own_unlinked_records(sequence)
        while True:
            number += 1
            name = step_name(number)
            is_recorded = name in history.steps or f"{name}:until" in history.steps
            if name not in history.linked and (may_reuse or not is_recorded):
                return number

    def _record_link(self, link: str, sequence: CallSequence, step: str, number: int) -> int:
        self.record_started(sequence)
        value = Header(parents=sequence.parents).wrap({"step": step, "number": number})
        return int(unwrap(self._steps.record(link, value))["number"])
