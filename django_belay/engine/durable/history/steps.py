"""Durable steps, whose results are recorded so that later runs do not execute them again (§8.2)."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import Enum
from functools import partial
from time import monotonic
from typing import Any

from django_belay.contract import envelope
from django_belay.contract.job import RunStatus, Step
from django_belay.contract.money import Cost
from django_belay.contract.names import is_reserved
from django_belay.engine.durable.history.callbacks import Callbacks
from django_belay.engine.durable.history.open_blocks import OpenBlocks
from django_belay.engine.durable.history.step_costs import CHARGED, FREE, StepCosts, StepSpec, resolve_cost
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import ForeignReservedStep, Snooze
from django_belay.records.compensations import BlockResult, get_ended_step
from django_belay.records.reserved import COST, FREE_RETRY
from django_belay.records.step_history import Header
from django_belay.records.value_types import describe_types, restore_types
from django_belay.storage.base import NewStep, StepWritten, Storage
from django_belay.storage.base.job_transaction import WatchedCallbacks, WatchedTransaction
from django_belay.storage.base.steps import PendingStep

__all__ = ["RecordedValue", "StepSpec", "Steps", "foreign_step_error"]


#: A step uses the status from the preceding write or claim only if the job's code has run for less than
#: ``STATUS_GAP_S`` since, and that statement started less than ``STATUS_MAX_AGE`` ago.
STATUS_GAP_S = 0.00025
STATUS_MAX_AGE = timedelta(milliseconds=20)

# The job kinds and value types for which this process has logged a change of type.
_warned_of_type: set[tuple[str, type]] = set()


@dataclass(slots=True)
class RecordedValue:
    """A step's recorded value, wrapped to distinguish a recorded ``None`` from a missing step."""

    value: Any


class Steps(StepCosts):
    """Runs the steps of one run, and records each result with the transactions that it depends on.

    Methods other than ``perform()``, ``record_result()``, ``charge_late()`` and ``restore()`` must be called
    inside ``run.engine()``.

    A record that is written in a transaction does not reach the storage when the job observes it. If the run has
    several tasks, a marker therefore holds the step's place in the order of outcomes.
    """

    def __init__(self, run: Run, services: Services, started: float | None = None) -> None:
        super().__init__(run, services, started)
        self._warned_of_transaction = False
        self._engine_s = 0.0
        # For each record that depends on transactions: those that have not committed, and functions that
        # return whether each has rolled back.
        self._uncommitted: dict[str, set[WatchedTransaction]] = {}
        self._rollbacks: dict[str, list[Callable[[], bool]]] = {}
        self.blocks = OpenBlocks(services.hooks.find_block)
        # The atomic steps whose records may be stored, but which are still committing or running commit callbacks.
        self._committing: set[str] = set()

    def perform(self, spec: StepSpec, body: Callable[[], Any]) -> Any:
        """Call ``body``, record its result and return the value as later runs will read it."""
        if spec.atomic:
            try:
                return self._perform_atomically(spec, body)
            finally:
                self._committing.discard(spec.name)
        watch = self._services.hooks.watch_transactions
        transactions = watch() if watch else ()
        return self.record_result(spec, body(), transactions)

    def look_up(self, name: str) -> RecordedValue | None:
        """Return a step's recorded value. If there is none, check that the run may continue."""
        self.forget_if_rolled_back(name)
        self.track_name(name)
        recorded = self.find(name)
        if recorded is None:
            self.check_boundary()
            return None
        self.skip(name)
        self.blocks.add(name, self)
        return RecordedValue(envelope.decode(recorded.value))

    def check_boundary(self) -> None:
        """Like ``check_status()``, but skip the query if the status has only just been read."""
        if not self._take_fresh_status():
            self.check_status()

    def exclude_from_gap(self, seconds: float) -> None:
        """Note time since the last status in which the engine has run, and not the job's code."""
        self._engine_s += seconds

    def _take_fresh_status(self) -> bool:
        """Return whether this step boundary is already checked. A budget always requires a read (§8.2)."""
        checked, self._checked = self._checked, None
        if checked is None or not self._services.reuses_status:
            return False
        requested_at, continued = checked
        return (
            monotonic() - continued - self._engine_s < STATUS_GAP_S
            and abs(self._services.clock.now() - requested_at) < STATUS_MAX_AGE
            and not self._budgets.exist
        )

    def check_status(self) -> None:
        """Raise ``Interrupt`` if the job has lost its lease, exceeded its budget or been cancelled."""
        self._raise_if_stopped(self.retry(self._read_status))
        self._check_costs()

    def check_budget(self) -> None:
        """Raise ``BudgetStop`` or a cost error again if the job's code caught it and continued (§8.2)."""
        self._budgets.raise_again()
        if self._cost_errors:
            raise self._cost_errors[0]

    def _check_costs(self) -> None:
        """Fail the job once a step has gone uncharged, because its budget could no longer stop it.

        Failing would roll back the steps of an open transaction, so wait for its end unless further steps
        escape a budget.
        """
        if not self._cost_errors:
            return
        if not self.find_uncommitted() or (len(self._cost_errors) > 1 and self._budgets.exist):
            raise self._cost_errors[0]

    def find_uncommitted(self) -> str | None:
        """Return a finished step that wrote in a transaction which is still open."""
        names = list(self._rollbacks)
        return next(
            (name for name in names if self._uncommitted[name] and not self._is_rolled_back(name)), None
        )

    def record_result(self, spec: StepSpec, value: Any, transactions: Sequence[WatchedTransaction]) -> Any:
        """Record a step's result and cost, and return the value as later runs will read it."""
        price = resolve_cost(spec.cost, value)
        with self._run.engine():
            try:
                step, decoded, header = self._encode(spec, value, price)
            except Exception:
                self._record_cost(spec.name, price)
                raise
            self.blocks.add(spec.name, self)
            changed = transactions and list(filter(partial(self._has_changed, spec.name), transactions))
            if changed:
                self._record_with(changed, spec, step, header)
                return decoded
            requested_at = self._services.clock.now()
            with self.write_lock:
                self._renew_place(step.name)
                stored = self._after_write(step, self._write(step), decoded, header)
            self._engine_s, self._checked = 0.0, (requested_at, monotonic())
            return stored

    def _record_with(
        self, transactions: Sequence[WatchedTransaction], spec: StepSpec, step: NewStep, header: Header | None
    ) -> None:
        """Charge a step now, but record it only if the transactions that it wrote in commit.

        The record is written in the transaction if that is possible, and otherwise right after the commit.
        The charge uses another connection, so that the job's row does not stay locked.
        """
        charged, uncommitted = step, set(transactions)
        step = replace(step, usd_micros=0, tokens=0)

        def commit(transaction: WatchedTransaction) -> None:
            uncommitted.discard(transaction)
            if not uncommitted and storage is None:
                with self._run.uninterrupted(), self.write_lock:
                    self._write(step)

        runner = self._take_callbacks(spec, [one.callbacks for one in transactions])
        with self.write_lock:
            marker = self._name_marker(step.name, charged)
            status = self._write_marker(marker, step.name, charged, CHARGED, holds_place=self.has_tasks)
            storage = None
            if len(transactions) == 1:
                storage = transactions[0].get_recorder(self._services.storage, after=marker)
            if storage:
                with self._services.gate:
                    if not self._put_in_transaction(storage, step, runner).inserted:
                        # Another run has committed this step. Roll back, and start again with its record.
                        transactions[0].set_rollback()
                        raise Snooze(self._services.clock.now())
            self._remember(step, step.value, header)
        self._uncommitted[step.name] = uncommitted
        self._rollbacks[step.name] = [one.on_commit(partial(commit, one)) for one in transactions]
        self._check_after_result(status)

    def _take_callbacks(self, spec: StepSpec, watched: Sequence[WatchedCallbacks]) -> Callbacks:
        runner = Callbacks(self._run, self._services, self, spec.name, spec.get_callback_delay)
        for callbacks in watched:
            callbacks.run_with(runner)
        return runner

    def _put_in_transaction(self, storage: Storage, step: NewStep, runner: Callbacks) -> StepWritten:
        storage = storage.pinned_to([self._run.job])
        if due := runner.build_due():  # It goes first, because the step's cost locks the job's row.
            self._put(storage, due)
        return self._put(storage, step)

    def _check_after_result(self, status: RunStatus) -> None:
        """Check that the run may continue. A job that was cancelled during a step gets its value, and stops later."""
        if status.cancel_requested and not self.is_cancel_requested and status.is_held_by(self._run.lease):
            self._budgets.check(status, is_cancelled=self.defers_cancel)
            self.defers_cancel = True
        self._raise_if_stopped(status)

    def _mark_transaction(self, name: str) -> None:
        """Place a step after all records so far."""
        with self.write_lock:
            self._write_marker(self._name_marker(name, FREE), name, FREE, CHARGED, holds_place=self.has_tasks)

    def _renew_place(self, name: str) -> None:
        """Keep a step from getting the place of an earlier call that did not commit."""
        if name in self.history.place_markers:
            self._mark_transaction(name)

    def _remember(self, step: NewStep, value: bytes | None, header: Header | None = None) -> None:
        """Cache a record. Before the job can observe it, place the atomic steps that it overtook after it."""
        with self.write_lock:
            self._committing.discard(step.name)
            super()._remember(step, value, header)
            if self.has_tasks and not (header and header.holds_place):
                for name in list(self._committing):
                    self._mark_transaction(name)

    def forget_if_rolled_back(self, name: str) -> None:
        """Let a step run again in this run if a rollback has undone it."""
        if name in self._rollbacks and self._is_rolled_back(name):
            del self._rollbacks[name], self._uncommitted[name], self.history.steps[name]
            self.untrack_name(name)

    def survives_rollback(self, name: str) -> bool:
        """Return whether a step is recorded, whatever becomes of the open transactions."""
        is_at_risk = name in self._rollbacks and (self._uncommitted[name] or self._is_rolled_back(name))
        return name in self.history.steps and not is_at_risk

    def has_advanced(self, failed_at: datetime | None, *, since_free_retry: bool) -> bool:
        """Return whether a step that later runs will skip has finished since the last failure.

        With ``since_free_retry``, a free retry counts as a failure.
        """
        for step in reversed(list(self.history.steps.values())):
            if since_free_retry and step.name.startswith(FREE_RETRY):
                return False
            if (
                step.job_id == self._run.job.id
                and not is_reserved(step.name)
                and self.survives_rollback(step.name)
            ):
                is_new = not self.history.is_loaded(step.name)
                return is_new or failed_at is None or (step.inserted_at or failed_at) > failed_at
        return False

    def record_block_result(self, record: str, result: BlockResult) -> None:
        """Record how the block of a tentative record has ended, even if the run must stop."""
        if record in self.history.steps and not self.find(get_ended_step(record)):
            self.record_quietly(get_ended_step(record), result.value)

    def _is_rolled_back(self, name: str) -> bool:
        return any(is_rolled_back() for is_rolled_back in self._rollbacks[name])

    def _has_changed(self, name: str, transaction: WatchedTransaction) -> bool:
        """Return whether a step wrote in a transaction. Warn once per run if that cannot be followed."""
        has_changed = transaction.has_changed()
        if has_changed is None and not self._warned_of_transaction:
            self._warned_of_transaction = True
            worker_log.warning(
                "Job %s recorded step %r inside a transaction on database %r. If that rolls back, the step's "
                "writes are lost and the step does not run again. Move the transaction into the step's function.",
                self._run.job.id,
                name,
                transaction.alias,
                extra=job_log_fields(self._run.job),
            )
        return bool(has_changed)

    def _encode(
        self, spec: StepSpec, value: Any, price: Cost | Exception
    ) -> tuple[NewStep, Any, Header | None]:
        """Return the step to write, its value as later runs will read it, and its header. Note a cost that is missing."""
        value, limit = spec.convert(value), self._services.options.max_step_bytes
        if isinstance(value, (str, list, dict, tuple)):
            envelope.check_step_size(value, limit=limit)
        header = spec.describe(value) if spec.describe else None
        try:
            data, decoded = envelope.encode_and_decode(header.wrap(value) if header else value, limit=limit)
        except envelope.EnvelopeError as error:
            # A @step result is nested in its header, under "value".
            problem = str(error).removeprefix("value." if header else "")
            raise envelope.EnvelopeError(
                f"The result of step {spec.name!r} cannot be stored: {problem}"
            ) from None
        seen = decoded["value"] if header else decoded
        is_same = seen == value
        # A job whose steps have returned JSON goes on getting that, so that it can compare their values.
        if header and not is_same and not self.history.is_older_than(3):
            header.types = describe_types(value)
            data, decoded = envelope.encode_and_decode(header.wrap(value), limit=limit)
            is_same = restore_types(seen, header.types) == value
        if not is_same or isinstance(value, Enum):
            self._warn_of_type_change(spec.name, value)
        if isinstance(price, Exception):
            self._write_marker(f"{COST}{spec.name}:pending", spec.name, FREE)
            self._note_cost_error(spec.name, price)
            price = FREE
        return NewStep(spec.name, data, price.usd_micros, price.tokens), decoded, header

    def _warn_of_type_change(self, name: str, value: Any) -> None:
        job = self._run.job
        key = (job.kind, type(value))
        if key in _warned_of_type:
            return
        _warned_of_type.add(key)
        worker_log.warning(
            "Step %r of job %s returned a value (%s) that changes when stored as JSON. To keep its Python "
            "types, use @step with a precise return annotation, such as a dataclass or a TypedDict.",
            name,
            job.id,
            type(value).__name__,
            extra=job_log_fields(job),
        )

    def _after_write(
        self, step: NewStep, written: StepWritten, decoded: Any = None, header: Header | None = None
    ) -> Any:
        """Cache a written step, check that the run may continue, and return the stored value."""
        if written.inserted:
            self._services.rollups.count_cost(self._run.job, step)
        self._restart_if_overtaken(step.name, written)
        self._remember(step, written.value, header if written.inserted else None)
        self._check_after_result(written.status)
        self._check_costs()
        return decoded if written.inserted else envelope.decode(written.value)

    def _perform_atomically(self, spec: StepSpec, body: Callable[[], Any]) -> Any:
        """Commit the step function's database writes and the step's record in one transaction."""
        run, services = self._run, self._services
        unrecorded_cost: Cost | Exception = FREE
        try:
            with run.uninterrupted(), ExitStack() as after_commit, services.storage.atomic_step() as storage:
                watched = services.hooks.watch_callbacks()
                with run.user_code():
                    value = body()
                    unrecorded_cost = resolve_cost(spec.cost, value)
                run.check()
                runner = self._take_callbacks(spec, watched)
                self.blocks.record_ended(self)
                # Hold the gate through the commit, so that nothing is committed after the gate closes.
                after_commit.enter_context(services.gate)
                step, decoded, header = self._encode(spec, value, unrecorded_cost)
                unrecorded_cost = FREE
                if step.has_cost and step.name in self.caps:  # The transaction must not lock a cap's usage.
                    self._write_marker(self._name_marker(step.name, step), step.name, step, CHARGED)
                    step = replace(step, usd_micros=0, tokens=0)
                self._committing.add(step.name)
                self._renew_place(step.name)
                written: StepWritten | PendingStep = self._put_in_transaction(storage, step, runner)
                if not written.inserted:
                    raise _AlreadyRecorded
        except _AlreadyRecorded:
            pass
        except Exception:
            with run.engine():
                self._record_cost(spec.name, unrecorded_cost)
            raise
        with run.engine():
            if isinstance(written, PendingStep):
                written = self.retry(written.wait)
            stored = self._after_write(step, written, decoded, header)
        self.divergences.check()  # A callback may have been lost.
        return stored


class _AlreadyRecorded(Exception):
    """Raised to roll back an atomic step that another run recorded first."""


def foreign_step_error(step: Step) -> ForeignReservedStep:
    return ForeignReservedStep(
        f"Step {step.name!r} of job {step.job_id} was recorded in another SDK's format. "
        "Run the job with the SDK that started it."
    )
