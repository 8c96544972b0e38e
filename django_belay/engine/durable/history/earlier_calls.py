"""Index the calls of a job's earlier runs. Before a run does something new, it looks at those still *ahead* of it.

docs/internals/durable.md has the table of those checks.

For example, a worker is killed in the last line of this job, after ``ship()`` has read its idempotency key::

    def fulfill(ctx, order):
        reserve(order)
        if patched("invoices"):
            ctx.call(send_invoice, order)
        ship(order)

1. The next run starts with four calls ahead: the ``STEP`` ``reserve#1``, the ``GUARD`` ``invoices``, the ``CHILD``
   that sends the invoice and the ``UNFINISHED`` ``ship#2``.
2. It replays ``reserve(order)``, which adds that record to ``History.used``. Three calls remain.
3. If its code is older than the guard, it calls ``ship(order)`` next. ``ahead(Kind.GUARD)`` and ``ahead(Kind.CHILD)``
   then show that it has skipped both, so the step is refused. If it returned instead, that would be a divergence.
4. If its code has renamed ``ship()``, it passes the guard and the child job. ``ahead(Kind.UNFINISHED)`` still has
   ``ship#2``, so the new step gets no key.

Steps are matched by position, so their rules also use ``at()``, which ignores how far the run has got. Sleeps, signal
waits and ``ctx.step()`` calls have no fixed order and aren't indexed. ``History.unused()`` includes them.

Each kind is read from the history when it is first needed. Nothing here blocks, and any thread may call it.
"""

import heapq
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum, auto
from functools import cached_property, partial
from typing import NamedTuple

from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.history.index import RUN_DEPENDENT, History
from django_belay.records.call_keys import KeyRecord, find_key_records
from django_belay.records.compensations import find_undone_step
from django_belay.records.effects import read_effects
from django_belay.records.reserved import (
    AWAIT,
    CALL_KEY,
    CALLED,
    EFFECTS,
    FAILED,
    FORCED,
    MESSAGE_SIGNAL,
    PATCH,
    RETRY,
    SNOOZED,
    SPAWN_INPUT,
    STARTED,
    UNDO,
)
from django_belay.records.step_history import (
    CallName,
    Header,
    find_marked_step,
    read_value,
    split_position,
    without_try,
    without_until,
)

#: A task that is numbered when it is created. Any other is named ``task-...``, after its first call.
_TASK = re.compile(r"(?!task-)(.+)\[([0-9]+)\]")


class Kind(IntEnum):
    """A kind of call or, for a ``@step`` call, of evidence that it was made. Each has a reader below."""

    STEP = auto()  # It has a header, because it has finished, failed or made durable calls.
    KEYED = auto()  # It has stored its key or its undo.
    UNFINISHED = auto()  # It is ``KEYED``, still has that key and has no outcome.
    RETURNED = auto()  # It has a cost or transaction marker. Its result may have been rolled back.
    TASK = auto()
    CHILD = auto()  # A ``ctx.call()`` or a spawn.
    MESSAGE = auto()
    ENQUEUE = auto()
    GUARD = auto()  # A ``patched()`` call that chose the new branch.


class EarlierCall(NamedTuple):
    """A call, as one record shows it.

    Attributes:
        order: The index of that record in the step history.
        path: The path of the sequence that made the call, if the record has it. A spawn's does since 1.4.
        position: The position of a ``@step`` call or a task, if the record holds it.
        parents: The steps that the record is part of.
        key: The key record of a ``KEYED`` or ``UNFINISHED`` call.
    """

    order: int
    record: str
    name: str
    path: str | None = None
    position: str = ""
    parents: tuple[str, ...] = ()
    key: KeyRecord = KeyRecord("", "")


class EarlierCalls:
    """The calls in the history that one run has loaded. A call that the run has reached is never ahead again."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._calls: dict[Kind, list[EarlierCall]] = {}
        self._positions: dict[Kind, dict[str, list[EarlierCall]]] = {}
        # From an index in ``_calls``, the first call that the run had not reached when it last looked.
        self._skips: dict[tuple[Kind, int], int] = {}
        self._marked: set[tuple[Kind, str]] = set()
        self._postponed: set[str] = set()

    def ahead(
        self, *kinds: Kind, sequence: CallSequence | None = None, inside: str | None = None
    ) -> Iterator[EarlierCall]:
        """Yield the calls that this run has not reached, in their recorded order.

        Args:
            sequence: Omit those that this sequence won't make, itself or in a new task, if their path is known.
            inside: Omit those that are not inside this step, at any depth.
        """
        for call in heapq.merge(*map(self._iter_unreached, kinds)) if self._history.loaded else ():
            is_in_sequence = sequence is None or call.path is None or is_ahead(call.path, sequence)
            if is_in_sequence and (inside is None or self._history.is_nested_in(inside, call.record)):
                yield call

    def at(self, position: str, kind: Kind) -> Sequence[EarlierCall]:
        """Return the calls at a position, whether or not this run has reached them."""
        if kind not in self._positions:
            positions: dict[str, list[EarlierCall]] = {}
            for call in self.list_all(kind):
                positions.setdefault(call.position, []).append(call)
            self._positions[kind] = positions
        return self._positions[kind].get(position, ())

    def list_all(self, kind: Kind) -> Sequence[EarlierCall]:
        if kind not in self._calls:
            self._calls[kind] = list(_READERS[kind](self._history)) if self._history.loaded else []
        return self._calls[kind]

    def mark_reached(self, kind: Kind, name: str) -> None:
        """Note that the run has repeated an ``UNFINISHED`` call or an ``ENQUEUE``, which looks up no record."""
        self._marked.add((kind, name))

    def note_step(self, name: str, sequence: CallSequence) -> None:
        """Note that the run has made a ``@step`` call, and so has started the steps and tasks around it."""
        self._history.used.update([STARTED + name], (STARTED + outer.path for outer in sequence.chain()))
        self._marked.add((Kind.STEP, name))

    def postpone(self, step: str) -> None:
        """Note that a step must wait for its next attempt, so the run may end before the calls inside it."""
        self._postponed.update(self._history.nested_in(step))

    def _iter_unreached(self, kind: Kind) -> Iterator[EarlierCall]:
        calls, skips, start = self.list_all(kind), self._skips, 0
        while True:
            index = skips.get((kind, start), start)
            while index < len(calls) and self._is_reached(kind, calls[index]):
                index = skips.get((kind, index + 1), index + 1)
            skips[kind, start] = index
            if index == len(calls):
                return
            yield calls[index]
            start = index + 1

    def _is_reached(self, kind: Kind, call: EarlierCall) -> bool:
        history = self._history
        if kind in (Kind.UNFINISHED, Kind.ENQUEUE):
            return (kind, call.name) in self._marked
        if call.record in history.used or (kind is Kind.STEP and STARTED + call.name in history.used):
            return True
        return kind is not Kind.GUARD and call.record in history.inside_finished

    def find_unreached(self, inside: str | None = None, ignored: tuple[str, ...] = ()) -> str | None:
        """Return the first step, child job or message that every run must reach, and that this one has not.

        A step that the run has started stands for a child job with the same name.
        """
        for call in self.ahead(Kind.STEP, Kind.CHILD, Kind.MESSAGE, inside=inside):
            is_excused = call.record in self._history.optional or STARTED + call.name in self._history.used
            if not (is_excused or call.record in self._postponed or call.name.startswith(ignored)):
                return call.name
        return None

    def has_ended(self, call: EarlierCall) -> bool:
        """Return whether a call was made by a step's attempt that has ended. The next may take another branch."""
        history = self._history
        for parent in call.parents:
            has_outcome = without_try(parent) in history.steps or FAILED + parent in history.steps
            if has_outcome or parent in history.bypassed:
                return True
            retries = (name for name in history.nested_in(parent) if name.startswith(f"{RETRY}{parent}:"))
            if any(history.get_position(name) > history.get_position(call.record) for name in retries):
                return True
        return False

    def iter_skipped(self, guard: EarlierCall) -> Iterator[str]:
        """Yield the records that follow a guard, up to the first that this run has read."""
        for name in map(self._records.__getitem__, range(guard.order + 1, len(self._records))):
            if without_until(name) in self._history.used and not name.startswith(RUN_DEPENDENT):
                return
            yield name

    @cached_property
    def _records(self) -> list[str]:
        return list(self._history.headers)

    @cached_property
    def task_paths(self) -> set[str]:
        """The paths of the tasks that have called a step."""
        steps = (call for kind in (Kind.STEP, Kind.KEYED, Kind.RETURNED) for call in self.list_all(kind))
        return find_task_paths(call.position for call in steps)

    @cached_property
    def working_paths(self) -> set[str]:
        """The paths of the tasks that have called a step, or have started another job."""
        jobs = (*self.list_all(Kind.ENQUEUE), *self.list_all(Kind.CHILD))
        return self.task_paths | {call.path for call in jobs if call.path}

    def list_unstarted(self, position: str) -> set[str]:
        """Return the tasks at a position, and the steps there that this run has yet to call."""
        names = {call.name for kind in (Kind.STEP, Kind.TASK) for call in self.at(position, kind)}
        return {name for name in names if (Kind.STEP, name) not in self._marked} - self._optional_calls

    @cached_property
    def _optional_calls(self) -> set[str]:
        return {header.call for name in self._history.optional if (header := self._history.headers[name])}

    def find_later_call(self, position: str) -> Header | None:
        """Return the last recorded call that an earlier run made before it started the one at this position."""
        return self._overtakers.get(position)

    @cached_property
    def _overtakers(self) -> dict[str, Header]:
        calls = self._history.calls
        last: dict[tuple[str, int], int] = {}
        for header in calls.values():
            if header.batch:
                path, number = split_position(header.position)
                last[path, header.batch] = max(number, last.get((path, header.batch), 0))
        return {
            f"{path}#{number}": calls[f"{path}#{end}"]
            for (path, start), end in last.items()
            for number in range(start, end)
        }

    def find_rolled_back(self, call: str, position: str) -> str | None:
        """Return the call that a rollback has removed from the position of this one, if a later call is recorded."""
        name, calls = CallName.parse(call), self._history.calls
        path, end = split_position(position)
        while self.at(f"{name.path}#{end}", Kind.RETURNED) and f"{path}#{end}" not in calls:
            end += 1
        returned = self.at(name.position, Kind.RETURNED)
        return returned[-1].name if returned and f"{path}#{end}" in calls else None


def get_head(path: str, sequence: CallSequence) -> str:
    """Return the first part of a path below a sequence, or an empty string if the path is elsewhere."""
    prefix = f"{sequence.path}/" if sequence.path else ""
    return path.removeprefix(prefix).partition("/")[0] if path.startswith(prefix) else ""


def is_ahead(path: str, sequence: CallSequence) -> bool:
    """Return whether a path is that of a sequence, or is in a task that the sequence has yet to create."""
    task = _TASK.fullmatch(get_head(path, sequence))
    return path == sequence.path or bool(task and int(task[2]) > sequence.counts.get(task[1], 0))


def find_task_paths(positions: Iterable[str]) -> set[str]:
    """Return the paths of the tasks whose first position is among these."""
    return {position.removesuffix("#1") for position in positions if position.endswith("]#1")}


def _iter_records(history: History, *prefixes: str) -> Iterator[tuple[int, str, tuple[str, ...]]]:
    """Yield the order, name and parents of each loaded record that has one of these prefixes."""
    for order, (record, header) in enumerate(history.headers.items()):
        if record.startswith(prefixes):
            yield order, record, header.parents if header else ()


def _read_headers(history: History, *, of_tasks: bool) -> Iterator[EarlierCall]:
    for order, (record, header) in enumerate(history.headers.items()):
        if header and header.call and header.position and (header.arguments is None) == of_tasks:
            path = header.position.rpartition("#")[0]
            yield EarlierCall(order, record, header.call, path, header.position, header.parents)


def _read_keyed(history: History) -> Iterator[EarlierCall]:
    records = list(_iter_records(history, CALL_KEY, UNDO))
    keys, seen = find_key_records(history.steps[record] for _, record, _ in records), set()
    for order, record, parents in records:
        if key := keys.get(record):
            seen.add(key.call)
            yield EarlierCall(
                order, record, key.call, key.path, CallName.parse(key.call).position, parents, key
            )
        elif (call := find_undone_step(record)) and call not in seen:  # An earlier release declared it.
            seen.add(call)
            path = CallName.parse(call).path
            yield EarlierCall(order, record, call, path, "", parents, KeyRecord(call, call, path))


def _read_unfinished(history: History) -> Iterator[EarlierCall]:
    calls = list(_read_keyed(history))
    latest = {call.name: call.key for call in calls}
    for call in {call.key.key_name: call for call in calls}.values():
        name = call.name
        has_outcome = name in history.headers or FAILED + name in history.headers or name in history.bypassed
        if not (has_outcome and latest[name] == call.key):
            yield call


def _read_returned(history: History) -> Iterator[EarlierCall]:
    for order, record in enumerate(history.headers):
        if step := find_marked_step(record):
            name = CallName.parse(step)
            yield EarlierCall(order, record, step, name.path, name.position)


def _read_children(history: History) -> Iterator[EarlierCall]:
    for order, record, parents in _iter_records(history, CALLED, SPAWN_INPUT):
        name = record.removeprefix(CALLED).removeprefix(SPAWN_INPUT)
        is_call = record.startswith(CALLED)
        path = CallName.parse(name).path if is_call else read_value(history.steps[record]).get("by")
        yield EarlierCall(order, record, name, path, parents=parents)


def _read_messages(history: History) -> Iterator[EarlierCall]:
    for order, record, _ in _iter_records(history, f"{AWAIT}{MESSAGE_SIGNAL}:"):
        if "payload" in read_value(history.steps[record]):
            yield EarlierCall(order, record, record)


def _read_enqueues(history: History) -> Iterator[EarlierCall]:
    calls: dict[str, EarlierCall] = {}
    for order, record, _ in _iter_records(history, EFFECTS, FORCED):
        if record.startswith((SNOOZED, FORCED)):  # The job need not repeat the enqueues before these.
            calls.clear()
        elif (effects := read_effects(history.steps[record])).sends:
            calls |= {name: EarlierCall(order, record, name, effects.path) for name in effects.enqueues}
    yield from calls.values()


def _read_guards(history: History) -> Iterator[EarlierCall]:
    for order, record, parents in _iter_records(history, PATCH):
        if read_value(history.steps[record]):
            yield EarlierCall(order, record, record.removeprefix(PATCH), parents=parents)


_READERS: dict[Kind, Callable[[History], Iterator[EarlierCall]]] = {
    Kind.STEP: partial(_read_headers, of_tasks=False),
    Kind.KEYED: _read_keyed,
    Kind.UNFINISHED: _read_unfinished,
    Kind.RETURNED: _read_returned,
    Kind.TASK: partial(_read_headers, of_tasks=True),
    Kind.CHILD: _read_children,
    Kind.MESSAGE: _read_messages,
    Kind.ENQUEUE: _read_enqueues,
    Kind.GUARD: _read_guards,
}
