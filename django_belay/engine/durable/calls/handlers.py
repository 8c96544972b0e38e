"""Follow the *handlers* that call steps or child jobs, any of which could be a refund.

Every run returns to the handler of an error that has a record. That isn't so for any other error::

    try:
        address = look_up(order)  # Not a step.
    except ConnectionError:
        refund(order)
        raise
    ship(address)

The record ``$sharing:handler:refund#1`` is therefore written before ``refund()`` runs. It stands for the error. No error
that leaves the handler is retried, and a later run is stopped if it gets to ``ship()`` without returning to the handler.
``durable.failures`` ends such a run.
"""

import math
import threading
from collections import Counter
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from typing import NamedTuple

from django_belay.contract.error_entry import list_leaves, step_field
from django_belay.engine.caller.error_sets import ErrorSet
from django_belay.engine.caller.sequences import CallSequence, Handling, list_handling
from django_belay.engine.durable.calls.deferred import DeferredRecords
from django_belay.engine.durable.history.earlier_calls import get_head, is_ahead
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.tasks import find_sequence
from django_belay.engine.endings.accidents import join_handler_steps
from django_belay.engine.endings.mismatches import find_difference
from django_belay.engine.endings.outcomes import iter_causes
from django_belay.engine.run import Halt
from django_belay.exceptions import SignalTimeout
from django_belay.records.handled_error import HandledError
from django_belay.records.reserved import FAILED, FORCED, HANDLER, STARTED
from django_belay.records.step_history import Header, read_value

_MAX_STORED_CALLS = 100


class HandlerMissed(Halt):
    """Ends a run that has not returned to the handler in which an earlier run made ``call``."""

    call = ""

    @classmethod
    def create(cls, job_id: int, call: str) -> HandlerMissed:
        error = cls(
            f"Job {job_id} called {call!r} while it handled an error, and has not returned to that handler. If the "
            "call undid nothing, retry the job by its ID. To avoid this, put the code that can fail in a step.",
            "It did not return to an exception handler that had called a step.",
        )
        error.call = call
        return error


class Entrance(NamedTuple):
    """The value of a ``HANDLER`` record. A handler has one for each step function, named step or spawn that it calls.

    Attributes:
        path: The sequence that handled the error.
        steps: How many ``@step`` calls that had made before.
        is_first: Whether this is the handler's first record, which later runs must reach.
        is_direct: Whether the handler made the call itself, and not in a thread or task, whose order can vary.
        running: The tasks that were running beside the handler.
    """

    call: str
    path: str
    steps: int
    is_first: bool
    is_direct: bool
    running: list[str]


@dataclass(eq=False)
class Handler:
    """The handler of one exception, in this run.

    Attributes:
        errors: The exception and its members, because ``except*`` gets another group than it raises again.
        labels: The functions and names of the calls that have an ``Entrance``.
        records: The names of its ``HANDLER`` records and of those of its enqueues.
    """

    errors: ErrorSet
    path: str
    steps: int
    parents: tuple[str, ...]
    has_record: bool
    failed_steps: list[str]
    calls: list[str] = field(default_factory=list)
    labels: set[str] = field(default_factory=set)
    records: set[str] = field(default_factory=set)


class Handlers:
    """The handlers of one run. It keeps none of their exceptions in memory.

    Attributes:
        answered: The failed steps whose handlers have made calls.
    """

    def __init__(self, steps: Steps, deferred: DeferredRecords, *, may_record: bool) -> None:
        self._steps, self._deferred, self._may_record = steps, deferred, may_record
        self._lock = threading.RLock()
        self._handlers: list[Handler] = []
        self.answered: set[str] = set()

    def find(self, sequence: CallSequence) -> list[Handler]:
        """Return the handlers that the caller is in, innermost first."""
        handlers: list[Handler] = []
        is_outer = False
        for handling in list_handling(sequence):
            with self._lock:
                known = self._find_known(handling.error)
                # The context of a recorded error was raised inside its step, unless a call has already handled it.
                handler = known or (None if is_outer else self._add(handling))
            if handler:
                handlers.append(handler)
                is_outer |= handler.has_record
        return handlers

    def _find_known(self, error: BaseException) -> Handler | None:
        members = (error, *list_leaves(error))
        return next((one for one in reversed(self._handlers) if one.errors.select(members)), None)

    def _add(self, handling: Handling) -> Handler:
        error, path, steps, parents = handling
        has_record = all(any(map(self._has_record, iter_causes(leaf))) for leaf in list_leaves(error))
        failed = [step for leaf in list_leaves(error) for step in step_field(leaf).get("steps", ())]
        self._handlers = [one for one in self._handlers if not one.errors.is_freed]
        self._handlers.append(
            Handler(ErrorSet([error, *list_leaves(error)]), path, steps, parents, has_record, failed)
        )
        return self._handlers[-1]

    def _has_record(self, error: BaseException) -> bool:
        return isinstance(error, SignalTimeout) or self._deferred.has_failure(error)

    def note_call(self, call: str, sequence: CallSequence, handlers: list[Handler]) -> None:
        """Note a step or spawn, and have it recorded first if the caller handles an error that has no record."""
        for handler in handlers:
            with self._lock:
                handler.calls.append(call)
                self.answered.update(handler.failed_steps)
                if self._may_record:
                    self._enter(handler, call, sequence)

    def _enter(self, handler: Handler, call: str, sequence: CallSequence) -> None:
        history, name, label = self._steps.history, HANDLER + call, join_handler_steps([call])
        is_direct = sequence.path == handler.path and not sequence.is_threaded
        if self.ahead.pop(name, None):
            handler.records.add(name)
        if handler.has_record or label in handler.labels:
            return
        is_replayed = (
            not history.steps.keys().isdisjoint((call, FAILED + call)) and call not in history.bypassed
        )
        if name not in history.steps and not self._deferred.is_caught(name):
            if is_replayed:  # The history is a fork's, or that of an earlier release.
                return
            is_first = not any(record.startswith(HANDLER) for record in handler.records)
            running = sorted(sequence.list_running() - {outer.path for outer in sequence.chain()})
            entrance = Entrance(call, handler.path, handler.steps, is_first, is_direct, running)
            self._deferred.mark_passed()
            self._deferred.add_marker(name, Header(parents=handler.parents), entrance._asdict())
        handler.labels.add(label)
        handler.records.add(name)

    def repeat(self, call: str, sequence: CallSequence, *, is_atomic: bool) -> None:
        """After a retry by ID, let a handler's step run again if the job reaches it without an error, as in ``finally``.

        It keeps its name, and so its idempotency key. An atomic step relies on its record instead of a key.
        """
        history = self._steps.history
        is_finished = call in history.steps and FAILED + call not in history.steps
        is_due = call in history.repeated or call in history.unknown_calls
        if not (self._may_record and is_finished and is_due):
            return
        handlers = self.find(sequence)
        if handlers and len(handlers) >= self._count_earlier_handlers(call):
            return
        # An outer handler counts only if its error is known to be the one that it had before.
        is_same = all(
            one.failed_steps and history.get_position(FAILED + one.failed_steps[0]) < history.forced_at
            for one in handlers
        )
        if is_atomic or call not in history.repeated or not is_same:
            self._steps.divergences.warn(
                f"Step {call!r} was skipped, because the job had called it after an error, before it was retried.",
                "Check whether its work must be done again, for example if it releases a lock.",
            )
        else:
            history.reopen(call)

    def _count_earlier_handlers(self, call: str) -> int:
        """Return how many handlers a call was in before a retry by ID."""
        markers = [step for name, step in list(self._steps.history.steps.items()) if name.startswith(FORCED)]
        return max(((HandledError.read(one, ()).depths or {}).get(call, 1) for one in markers), default=1)

    def _may_return(self, entrance: Entrance, sequence: CallSequence) -> bool:
        """Return whether the caller may be in that handler, in which another thread or task has yet to make its call."""
        if entrance.is_direct and sequence.path == entrance.path and not sequence.is_threaded:
            return False
        places = ((one.path, one.steps) for one in self.find(sequence) if not one.has_record)
        return (entrance.path, entrance.steps) in places

    @cached_property
    def ahead(self) -> dict[str, Entrance]:
        """The handlers of earlier runs that this run has yet to return to, in order, by the names of their records."""
        history = self._steps.history
        names = [name for name in history.headers if name.startswith(HANDLER)] if self._may_record else []
        names.sort(key=history.get_position)
        entrances = {name: Entrance(**read_value(history.steps[name])) for name in names}
        return {
            name: one
            for name, one in entrances.items()
            if one.is_first and name not in history.inside_finished
        }

    def find_missed(self, sequence: CallSequence, call: str | None = None) -> Entrance | None:
        """Return a handler that the run can't return to before it makes a call, unless that call preceded it."""
        if not self.ahead or (call and self._steps.has_run_before(call)):
            return None
        get_position = self._steps.history.get_position
        position = min(map(get_position, (call, FAILED + call, STARTED + call))) if call else math.inf
        for name, entrance in list(self.ahead.items()):
            if position < get_position(name):
                break
            if self._is_missed(entrance, sequence) and not self._may_return(entrance, sequence):
                return entrance
        return None

    def find_inside(self, step: str) -> Entrance | None:
        """Return a handler inside a step, which the run has missed if that step's function has returned."""
        return next((one for one in list(self.ahead.values()) if step in self._list_parents(one)), None)

    def _is_missed(self, entrance: Entrance, sequence: CallSequence) -> bool:
        for outer in sequence.chain():
            if outer.outer and outer.outer.path == outer.path:  # It only leads to the starter of a thread.
                continue
            if outer.path in entrance.running and not get_head(entrance.path, outer):
                return False
            if outer.path == entrance.path:
                # A new call can precede the handler if it was rolled back, or was never awaited.
                return outer.steps >= entrance.steps
            head = get_head(entrance.path, outer)
            if head.endswith("]") and not is_ahead(entrance.path, outer):
                return f"{outer.path}/{head}".lstrip("/") not in sequence.list_running() | set(
                    entrance.running
                )
        return self.has_left(entrance)

    def has_left(self, entrance: Entrance) -> bool:
        """Return whether a step around a handler has ended."""
        records = self._steps.history.steps
        return any(step in records or FAILED + step in records for step in self._list_parents(entrance))

    def _list_parents(self, entrance: Entrance) -> tuple[str, ...]:
        header = self._steps.history.headers[HANDLER + entrance.call]
        return header.parents if header else ()

    def note_enqueue(self, record: str, sequence: CallSequence) -> bool:
        """Note the record of an enqueue, and return whether the caller's handler has made calls before it."""
        handlers = [one for one in self.find(find_sequence(sequence)) if one.parents == sequence.parents]
        for handler in handlers:
            handler.records.add(record)
        return any(handler.calls for handler in handlers)

    def list_failures(self, error: BaseException) -> list[BaseException]:
        """Return the recorded failures that an exception is, contains or was caused by."""
        return self._deferred.failures.select(iter_causes(error))

    def list_left(self, error: BaseException) -> list[Handler]:
        """Return the handlers that have made calls, and that an exception has left."""
        related = list(iter_causes(error, with_contexts=True))
        return [one for one in self._handlers if one.calls and one.errors.select(related)]

    def count_calls(self, error: BaseException) -> Counter[str]:
        """Return the calls of the handlers that an exception has left, and how many of those each was in."""
        return Counter(call for one in self.list_left(error) for call in dict.fromkeys(one.calls))

    def describe_left(self, error: BaseException) -> dict[str, dict[str, int]]:
        """Return ``count_calls()`` as fields of a step's failure, for the runs that only replay it."""
        calls = dict(islice(self.count_calls(error).items(), _MAX_STORED_CALLS))
        return {"handled": calls} if calls else {}

    def is_final(self, error: BaseException, step: str | None = None) -> bool:
        """Return whether a retry would only raise an exception again, or might not return to its handler.

        Args:
            step: The call to retry, if not the job. The exception has not left the handlers that made that call.
        """
        if find_difference(error):  # Its handler's calls were refused, and the job must be able to resume.
            return False
        is_replaced_timeout = any(isinstance(one, SignalTimeout) for one in iter_causes(error.__cause__))
        has_left_unrecorded = not all(one.has_record or step in one.calls for one in self.list_left(error))
        return is_replaced_timeout or has_left_unrecorded or bool(self.list_failures(error))
