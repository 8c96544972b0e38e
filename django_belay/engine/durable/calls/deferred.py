"""Record a failure or a side effect only once the job has moved past it.

A step that fails has no record, so a retry of the job runs it again. That would be wrong once the job has handled the
failure and done other work, because the step might then succeed and the job would take another path::

    try:
        charge(card)
    except Declined:
        send_invoice(order)

The exception of ``charge()`` is therefore kept as a ``DeferredRecord``. If the job's function raises it, the record is
dropped. Here the job begins another durable call instead, so ``mark_passed()`` moves the record to ``caught``, and it is
written before ``send_invoice()`` runs. Every later run gets ``Declined`` from that record.
"""

import asyncio
import sys
import threading
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from itertools import takewhile
from time import monotonic
from typing import Any, Literal

from django_belay.engine.caller.error_sets import ErrorSet
from django_belay.engine.caller.sequences import CallSequence, get_caller, get_sequence, list_handling
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.tasks import find_pool_call, find_sequence, is_caller
from django_belay.engine.run import Run
from django_belay.exceptions import Cancel
from django_belay.records.reserved import EFFECTS
from django_belay.records.step_history import Header


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class DeferredRecord:
    """An outcome, usually an ``error``, that code in ``sequence`` observed while ``other_tasks`` were running."""

    name: str
    error: BaseException | None
    header: Header
    value: Any
    sequence: CallSequence
    other_tasks: Collection[object]
    observer: object = field(default_factory=get_caller)
    observed_at: float = field(default_factory=monotonic)

    def precedes(self, sequence: CallSequence) -> bool:
        """Return whether the caller, in ``sequence``, continues from the outcome instead of running beside it."""
        if not is_caller(sequence) and get_caller() in self.other_tasks:
            return False
        for outer in sequence.chain():
            if outer in self.sequence.chain():
                return True
            if not outer.is_task or outer.owner in self.other_tasks or self._is_in_batch(outer):
                break
        return False

    def _is_in_batch(self, sequence: CallSequence) -> bool:
        """Return whether a call in a thread pool was submitted before the outcome, or by the same loop."""
        if sequence.submitted_at is None:
            return False
        prefix = sequence.path.rpartition("[")[0]
        return sequence.submitted_at < self.observed_at or self.sequence.path.startswith(f"{prefix}[")

    def get_task_outcome(self) -> Literal["running", "handled", "raised"]:
        """Return whether the observing task has ended, and if so, whether it has dealt with the outcome."""
        task = self.sequence.owner
        if not (self.sequence.is_task and isinstance(task, asyncio.Task) and task.done()):
            return "running"
        return "raised" if task.cancelled() or task.exception() else "handled"


class DeferredRecords:
    """The records of one run that are not written yet.

    Attributes:
        caught: Those that the job has moved past.
        failures: The exceptions whose records are written, so that every later run gets them too.
    """

    def __init__(self, run: Run, steps: Steps, root: CallSequence) -> None:
        self._run, self._steps, self._root = run, steps, root
        self.failures = ErrorSet()
        self._kept: set[DeferredRecord] = set()
        self._lock = threading.RLock()
        self._held: dict[DeferredRecord, None] = {}
        self.caught: list[DeferredRecord] = []

    def add(
        self,
        name: str,
        header: Header,
        value: Any,
        error: BaseException | None = None,
        sequence: CallSequence | None = None,
    ) -> DeferredRecord:
        """Hold a record until the job moves past it. If the job fails first, its retry makes the call again."""
        sequence = sequence or find_sequence(get_sequence(self._root))
        if self._root.live_tasks:
            header = replace(header, observed=self._steps.history.locate_outcome())
        others = {self._root.owner, *self._root.live_tasks} - {get_caller(), sequence.owner}
        # The root has no owner once the job's function has raised, but the steps that it gathered still run.
        tasks = others if isinstance(sequence.owner or get_caller(), asyncio.Task) else ()
        record = DeferredRecord(
            name=name, error=error, header=header, value=value, sequence=sequence, other_tasks=tasks
        )
        if not isinstance(error, Cancel):  # A replay gets this at the same call without a record.
            self._held[record] = None
        return record

    def __contains__(self, record: DeferredRecord) -> bool:
        return record in self._held

    def is_pending(self, name: str) -> bool:
        """Return whether a record is held or about to be written."""
        return any(record.name == name for record in (*self._held, *self.caught))

    def drop(self, parent: str) -> None:
        """Discard the deferred records inside a step whose function has ended."""
        for record in self._held.copy():
            if parent in record.sequence.parents:
                if record in self._kept:
                    self._mark_caught(record)
                self._held.pop(record, None)

    def add_marker(self, name: str, header: Header | None = None, value: Any = None) -> None:
        """Have a record written before the job's next call."""
        self.caught.append(
            DeferredRecord(
                name=name,
                error=None,
                header=header or Header(),
                value=value,
                sequence=self._root,
                other_tasks=(),
            )
        )

    def is_caught(self, name: str) -> bool:
        return any(record.name == name for record in list(self.caught))

    def has_failure(self, error: BaseException) -> bool:
        """Return whether an exception has a record, or gets one if its handler makes a call."""
        return any(one.error is error for one in (*self._held, *self.caught)) or error in self.failures

    def keep(self, record: DeferredRecord) -> None:
        """Have a record written even if the job or the step fails before its next call."""
        self._kept.add(record)

    def record_kept(self) -> None:
        """Write those records, now that the job has failed. This blocks."""
        if self._kept:
            for record in [one for one in self._held if one in self._kept]:
                self._mark_caught(record)
            self.record_caught()

    def mark_passed(self) -> None:
        """Mark the records that the caller moves past by making a durable call."""
        if not self._held:
            return
        sequence = find_pool_call(self._root) or find_sequence(get_sequence(self._root))
        handling = list_handling(sequence)
        for record in list(self._held):
            is_handling = any(one.error is record.error for one in handling) or (
                record.error is not None and record.error is sys.exception()
            )
            if is_handling or record.precedes(sequence) or record.get_task_outcome() == "handled":
                self._mark_caught(record)

    def mark_caught_after_return(self) -> None:
        """Mark the records of a job that has returned. No later run has to skip its last side effects."""
        self.caught.extend(one for one in self._held if one.error or not one.name.startswith(EFFECTS))

    def mark_caught_before_parking(self) -> None:
        """Mark the deferred records of a job that is about to suspend, unless their tasks ended with an error."""
        for record in list(self._held):
            if record.get_task_outcome() != "raised":
                self._mark_caught(record)

    def record_now(self, record: DeferredRecord) -> None:
        self._mark_caught(record)
        self.record_caught()

    def _mark_caught(self, record: DeferredRecord) -> None:
        # A later run can only repeat a cancellation if it also sees the failure that may have caused it.
        if isinstance(record.error, asyncio.CancelledError):
            for earlier in list(takewhile(lambda other: other is not record, list(self._held))):
                self._mark_caught(earlier)
        was_held = self._held.pop(record, False) is None
        if was_held:
            self.caught.append(record)

    def record_caught(self) -> None:
        """Write the records that the job has moved past, and any divergences. This blocks."""
        self.save_divergences()
        if self.caught:
            with self._run.engine(), self._lock:
                observers = {record.observer for record in self.caught if record.error is not None}
                while self.caught:
                    record = self.caught[0]
                    if record.header.observed:
                        self._steps.history.placed[record.name] = record.header.observed
                    self._steps.record(record.name, record.header.wrap(record.value))
                    error = self.caught.pop(0).error
                    if error is not None:
                        self.failures.add(error)
                if finished := {task for task in observers if isinstance(task, asyncio.Task) and task.done()}:
                    self._root.release_finished(finished - {one.sequence.owner for one in list(self._held)})

    def save_divergences(self) -> None:
        if self._steps.divergences.has_unsaved:
            with self._run.uninterrupted(), self._lock:
                self._steps.retry(self._steps.divergences.save)

    def close(self) -> None:
        """Forget the records, whose exceptions refer to the run."""
        self._held, self.caught, self._kept = {}, [], set()
