"""Durable steps, whose results are recorded so that later runs do not execute them again (§8.2)."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import Enum
from functools import partial
from itertools import count
from time import monotonic
from typing import Any, TypeAlias, TypeVar

from django_belay.contract import envelope
from django_belay.contract.backoff import foreign_step_delay
from django_belay.contract.job import RunStatus, Step
from django_belay.contract.money import Cost
from django_belay.contract.names import is_reserved
from django_belay.contract.outcome import CANCEL_REQUESTED
from django_belay.contract.step_history import COST, TRANSACTION, Header, read_header, read_value, unwrap
from django_belay.engine.context import budgets
from django_belay.engine.context.history import History
from django_belay.engine.context.outage import retry_during_outage
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import (
    BudgetStop,
    Cancel,
    Fail,
    ForeignReservedStep,
    JobNotFound,
    LeaseLost,
    Snooze,
    StepReused,
)
from django_belay.storage.base import NewStep, StepWritten, Storage
from django_belay.storage.base.job_transaction import WatchedTransaction

T = TypeVar("T")
CostOption: TypeAlias = Cost | Callable[[Any], Cost] | None

MAX_NAME_LENGTH = 255

#: A step uses the status from the preceding write or claim only if the job's code has run for less than
#: ``STATUS_GAP_S`` since, and that statement started less than ``STATUS_MAX_AGE`` ago.
STATUS_GAP_S = 0.00025
STATUS_MAX_AGE = timedelta(milliseconds=20)

# Marks a step name whose reuse has already been logged.
_WARNED = object()
# The job kinds and value types for which this process has logged a change of type.
_warned_of_type: set[tuple[str, type]] = set()


@dataclass(slots=True)
class RecordedValue:
    """A step's recorded value, wrapped to distinguish a recorded ``None`` from a missing step."""

    value: Any


@dataclass(slots=True, kw_only=True)
class StepSpec:
    """How to record a step's result. ``convert`` returns the data to store, including any ``header``."""

    name: str
    cost: CostOption
    atomic: bool = False
    header: Header | None = None
    convert: Callable[[Any], Any] = lambda value: value


class Steps:
    """The step history of one run.

    A resumed job loads its history in one query, and a first run skips that query. Methods other than
    ``perform()``, ``record_result()``, ``charge_late()`` and ``restore()`` must be called inside ``run.engine()``.

    Attributes:
        is_read_only: Whether this is a replay, whose lookups never block on storage.
        defers_cancel: Whether a status check only sets ``is_cancel_requested``, because the job has cleanup code.
        write_lock: Held while a step is written, so that ``history`` has the same order as the storage.
    """

    is_read_only = is_cancel_requested = defers_cancel = False

    def __init__(self, run: Run, services: Services, started: float | None = None) -> None:
        self._run = run
        self._services = services
        self._history: History | None = None
        self._load_lock = threading.Lock()
        self.write_lock = threading.RLock()
        self._used: dict[str, object] = {}
        self._budget_stop: BudgetStop | None = None
        self._cost_error: Fail | None = None
        self._warned_of_transaction = False
        # For each record that depends on a transaction, functions that return whether that has rolled back.
        self._rollbacks: dict[str, list[Callable[[], bool]]] = {}
        # The records that were written during a transaction and must outlast it.
        self._independent: list[NewStep] = []
        # When the last unused status was requested, and the monotonic time at which the job then continued.
        self._checked: tuple[datetime, float] | None = None if started is None else (run.claimed_at, started)

    def perform(self, spec: StepSpec, body: Callable[[], Any]) -> Any:
        """Call ``body``, record its result and return the value as later runs will read it."""
        if spec.atomic:
            return self._perform_atomically(spec, body)
        watch = self._services.hooks.watch_transactions
        transactions = watch() if watch else ()
        return self.record_result(spec, body(), transactions)

    def look_up(self, name: str) -> RecordedValue | None:
        """Return a step's recorded value. If there is none, check that the run may continue."""
        self.forget_if_rolled_back(name)
        self.track_name(name)
        recorded = self.find(name)
        if recorded is None:
            if not self._take_fresh_status():
                self.check_status()
            return None
        self.skip(name)
        return RecordedValue(envelope.decode(recorded.value))

    def _take_fresh_status(self) -> bool:
        """Return whether this step boundary is already checked. A budget always requires a read (§8.2)."""
        checked, self._checked = self._checked, None
        if checked is None or not self._services.reuses_status:
            return False
        requested_at, continued = checked
        return (
            monotonic() - continued < STATUS_GAP_S
            and abs(self._services.clock.now() - requested_at) < STATUS_MAX_AGE
            and not budgets.has_budget(self._run.job)
        )

    def skip(self, name: str) -> None:
        """Treat the calls inside a finished step as made, since its function does not run again."""
        history = self.history
        for nested in history.nested_in(name):
            history.used.add(nested)
            if nested in history.linked and nested in history.steps:
                self.track_name(nested)

    def record_result(self, spec: StepSpec, value: Any, transactions: Sequence[WatchedTransaction]) -> Any:
        """Record a step's result and cost, and return the value as later runs will read it."""
        price = _resolve_cost(spec.cost, value)
        with self._run.engine():
            try:
                step, decoded = self._encode(spec, value, price)
            except Exception:
                self._record_cost(spec.name, price)
                raise
            if changed := [one for one in transactions if self._has_changed(one, spec.name)]:
                self._record_with(changed, step, spec.header)
                return decoded
            if transactions:
                self._independent.append(step)
            requested_at = self._services.clock.now()
            with self.write_lock:
                stored = self._after_write(step, self._write(step), decoded, spec.header)
            self._checked = (requested_at, monotonic())
            return stored

    def _record_with(
        self, transactions: Sequence[WatchedTransaction], step: NewStep, header: Header | None
    ) -> None:
        """Charge a step now, but record it only if the transactions that it wrote in commit.

        The record is written in the transaction if that is possible, and otherwise right after the commit.
        The charge uses another connection, so that the job's row does not stay locked.
        """
        price, uncommitted = step, set(transactions)
        step = replace(step, usd_micros=0, tokens=0)

        def commit(transaction: WatchedTransaction) -> None:
            uncommitted.discard(transaction)
            if not uncommitted and storage is None:
                with self._run.uninterrupted(), self.write_lock:
                    self._write(step)

        with self.write_lock:
            status = self._write_marker(self._name_marker(step.name, price), step.name, price)
            if storage := transactions[0].storage if len(transactions) == 1 else None:
                with self._services.gate:
                    if not self._put(storage.pinned_to([self._run.job]), step).inserted:
                        # Another run has committed this step. Roll back, and start again with its record.
                        transactions[0].set_rollback()
                        raise Snooze(self._services.clock.now())
            self._remember(step, step.value, header)
        self._rollbacks[step.name] = [one.on_commit(partial(commit, one)) for one in transactions]
        self._raise_if_stopped(status)  # A cost error waits for the next step, so that the block can commit.

    def forget_if_rolled_back(self, name: str) -> None:
        """Let a step run again in this run if a rollback has undone it."""
        if any(is_rolled_back() for is_rolled_back in self._rollbacks.get(name, ())):
            del self._rollbacks[name], self.history.steps[name]
            self.untrack_name(name)

    def has_run_before(self, name: str) -> bool:
        """Return whether an unrecorded step has returned before, as in a transaction that rolled back."""
        return any(f"{prefix}{name}:1" in self.history.steps for prefix in (COST, TRANSACTION))

    def restore(self) -> None:
        """Write again what a rollback has removed, if the storage shares the job's connection, as in tests."""
        for step in self._independent:
            if self._services.storage.find_step(self._run.job.id, step.name) is None:
                self._write(step)

    def is_uncharged(self, name: str) -> bool:
        """Return whether a step was recorded without its cost, because its cost function failed."""
        steps = self.history.steps
        return (
            f"{COST}{name}:pending" in steps and f"{COST}{name}:late" not in steps and not self.is_read_only
        )

    def charge_late(self, spec: StepSpec, value: Any) -> None:
        """Charge for a recorded value if its cost function failed in an earlier run."""
        if not self.is_uncharged(spec.name):
            return
        price = _resolve_cost(spec.cost, value)
        with self._run.engine():
            if isinstance(price, Exception):
                if read_value(self.history.steps[f"{COST}{spec.name}:pending"])["is_exact"]:
                    self._cost_error = _cost_error(spec.name, price)
                    raise self._cost_error
                worker_log.warning(
                    "Step %r of job %s stays uncharged: its cost function does not accept its value's JSON form.",
                    spec.name,
                    self._run.job.id,
                    extra=job_log_fields(self._run.job),
                )
                price = _FREE
            self._raise_if_stopped(self._write_marker(f"{COST}{spec.name}:late", spec.name, price))

    def find(self, name: str) -> Step | None:
        """Return the recorded step with this name, if any, and mark it as used."""
        self.history.used.add(name)
        return self.history.steps.get(name)

    def names(self) -> list[str]:
        """Return the names of all recorded steps."""
        return list(self.history.steps)

    def record(self, name: str, value: Any) -> Any:
        """Record a reserved step and return its stored value. Raise ``Interrupt`` if the run must stop."""
        return self.retry(lambda: self.record_once(name, value))

    def record_step(self, name: str, value: Any) -> Step:
        """Like ``record()``, but return the step. If another run recorded it first, return that run's."""
        self.record(name, value)
        step = self.find(name)
        assert step is not None
        return step

    def record_once(self, name: str, value: Any) -> Any:
        """Like ``record()``, but raise ``Unavailable`` instead of retrying the write."""
        step = NewStep(name=name, value=envelope.encode(value, limit=envelope.MAX_STEP_BYTES))
        with self.write_lock, self._services.gate:
            written = self._put(self._services.storage, step)
            self._remember(step, written.value)
        self._snooze_if_foreign([self.history.steps[name]])
        self._raise_if_stopped(written.status)
        return envelope.decode(written.value)

    def check_status(self) -> None:
        """Raise ``Interrupt`` if the job has lost its lease, exceeded its budget or been cancelled."""
        self._raise_if_stopped(self.retry(self._read_status))
        self._check_costs()

    def check_budget(self) -> None:
        """Raise ``BudgetStop`` again if the job's code caught it and continued (§8.2)."""
        if self._budget_stop is not None:
            raise self._budget_stop
        self._check_costs()

    def _check_costs(self) -> None:
        """Fail the job once a step has gone uncharged, because its budget could no longer stop it."""
        if self._cost_error is not None:
            raise self._cost_error

    def untrack_name(self, name: str) -> None:
        """Allow a failed step to be retried under the same name in this run."""
        self._used.pop(name, None)

    def remember(self, name: str, value: bytes) -> None:
        """Cache a step that another storage operation has recorded."""
        self._remember(NewStep(name=name, value=value), value)

    def retry(self, operation: Callable[[], T]) -> T:
        """Call a storage operation that is safe to repeat, and retry it during an outage."""
        return retry_during_outage(self._run, operation, timeout_s=self._services.options.ack_retry_s)

    def track_name(self, name: str) -> None:
        """Track a step name. If the run has used it before, warn or, with ``STRICT_STEPS``, raise."""
        marker = object()
        # setdefault() is atomic, so reuse by concurrent steps is detected too.
        earlier = self._used.setdefault(name, marker)
        if earlier is marker or earlier is _WARNED:
            return
        if self._services.options.strict_steps:
            raise StepReused(
                f"Job {self._run.job.id} used the step name {name!r} twice in one run, so the second step "
                "would return the first step's result. Give each step a unique name, or set "
                'BELAY["STRICT_STEPS"] = False to log a warning instead.'
            )
        self._used[name] = _WARNED
        worker_log.warning(
            "Job %s used the step name %r twice in one run; reusing the first step's result.",
            self._run.job.id,
            name,
            extra=job_log_fields(self._run.job),
        )

    @property
    def history(self) -> History:
        if self._history is None:
            with self._load_lock:  # The steps of an async job can run concurrently.
                if self._history is None:
                    self._history = History(() if self._run.is_first else self._read_history())
        return self._history

    def _read_history(self) -> Iterable[Step]:
        job_id = self._run.job.id
        steps = self._run.prefetched_steps
        if steps is None:
            steps = self.retry(lambda: self._services.storage.get_steps(job_id))
        self._run.prefetched_steps = None
        self._snooze_if_foreign(steps)
        return steps

    def _snooze_if_foreign(self, steps: Iterable[Step]) -> None:
        """Raise ``Snooze`` to leave the job to the Elixir SDK, if that SDK recorded a reserved step."""
        if (step := find_foreign_step(steps)) is None:
            return
        job, now = self._run.job, self._services.clock.now()
        delay = foreign_step_delay(now - job.inserted_at)
        worker_log.warning(
            "Job %s (%s) has step %r, which only the Elixir SDK can resume; snoozing it for %.0f s. "
            "Unless an Elixir node serves queue %r, move the job to an Elixir queue or cancel it.",
            job.id,
            job.kind,
            step.name,
            delay.total_seconds(),
            job.queue,
            extra=job_log_fields(job),
        )
        raise Snooze(now + delay)

    def _read_status(self) -> RunStatus:
        try:
            return self._services.storage.get_run_status(self._run.job.id)
        except JobNotFound:
            raise LeaseLost from None

    def _raise_if_stopped(self, status: RunStatus) -> None:
        self._checked = None
        if not status.is_held_by(self._run.lease):
            raise LeaseLost
        if stop := budgets.find_stop(self._run, self._services, status):
            self._budget_stop = stop
            raise stop
        if status.cancel_requested:
            self.is_cancel_requested = True
            if not self.defers_cancel:
                raise Cancel(CANCEL_REQUESTED)

    def _encode(self, spec: StepSpec, value: Any, price: Cost | Exception) -> tuple[NewStep, Any]:
        """Return the step to write and its value as later runs will read it. Note a cost that is missing."""
        value = spec.convert(value)
        try:
            data = envelope.encode(value, limit=self._services.options.max_step_bytes)
        except envelope.EnvelopeError as error:
            # A @step result is nested in its header, under "value".
            problem = str(error).removeprefix("" if unwrap(value) is value else "value.")
            raise envelope.EnvelopeError(
                f"The result of step {spec.name!r} cannot be stored: {problem}"
            ) from None
        decoded = envelope.decode(data)
        self._warn_of_type_change(spec.name, unwrap(value), unwrap(decoded))
        if isinstance(price, Exception):
            is_exact = spec.header is not None or decoded == value
            self._write_marker(f"{COST}{spec.name}:pending", spec.name, _FREE, {"is_exact": bool(is_exact)})
            self._cost_error, price = _cost_error(spec.name, price), _FREE
        return NewStep(name=spec.name, value=data, usd_micros=price.usd_micros, tokens=price.tokens), decoded

    def _record_cost(self, name: str, price: Cost | Exception) -> None:
        """Charge for a step whose value cannot be stored. The step itself stays unrecorded."""
        if isinstance(price, Cost) and (price.usd_micros or price.tokens):
            self._raise_if_stopped(self._write_marker(self._name_marker(name, price), name, price))

    def _name_marker(self, name: str, price: Cost | NewStep) -> str:
        prefix = COST if price.usd_micros or price.tokens else TRANSACTION
        return next(marker for n in count(1) if self.find(marker := f"{prefix}{name}:{n}") is None)

    def _write_marker(self, marker: str, name: str, price: Cost | NewStep, value: Any = None) -> RunStatus:
        """Record and charge a reserved step that belongs to the step ``name``."""
        data = envelope.encode(Header(parents=(name,)).wrap(value))
        step = NewStep(name=marker, value=data, usd_micros=price.usd_micros, tokens=price.tokens)
        with self.write_lock:
            written = self._write(step)
            self._remember(step, written.value)
        if written.inserted:
            self._services.rollups.count_cost(self._run.job, step)
        self._independent.append(step)
        return written.status

    def _warn_of_type_change(self, name: str, value: Any, decoded: Any) -> None:
        job = self._run.job
        key = (job.kind, type(value))
        if key in _warned_of_type or (not isinstance(value, Enum) and decoded == value):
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

    def _has_changed(self, transaction: WatchedTransaction, name: str) -> bool:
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

    def _write(self, step: NewStep) -> StepWritten:
        tries = 0

        def write() -> StepWritten:
            nonlocal tries
            tries += 1
            with self._services.gate:
                earlier = self._find_earlier_write(step) if tries > 1 else None
                return earlier or self._put(self._services.storage, step)

        return self.retry(write)

    def _put(self, storage: Storage, step: NewStep) -> StepWritten:
        try:
            return budgets.put_step(storage, self._run, step, now=self._services.clock.now())
        except JobNotFound:
            raise LeaseLost from None

    def _find_earlier_write(self, step: NewStep) -> StepWritten | None:
        """Find a write of this step whose response was lost, so that its cost is not charged twice."""
        recorded = self._services.storage.find_step(self._run.job.id, step.name)
        if recorded is None or (recorded.value, recorded.usd_micros, recorded.tokens) != (
            step.value,
            step.usd_micros,
            step.tokens,
        ):
            return None
        return StepWritten(value=recorded.value, inserted=True, status=self._read_status())

    def _after_write(
        self, step: NewStep, written: StepWritten, decoded: Any = None, header: Header | None = None
    ) -> Any:
        """Cache a written step, check that the run may continue, and return the stored value."""
        if written.inserted:
            self._services.rollups.count_cost(self._run.job, step)
        self._remember(step, written.value, header if written.inserted else None)
        self._raise_if_stopped(written.status)
        self._check_costs()
        return decoded if written.inserted else envelope.decode(written.value)

    def _remember(self, step: NewStep, value: bytes | None, header: Header | None = None) -> None:
        recorded = Step(
            job_id=self._run.job.id,
            seq=0,
            name=step.name,
            value=value,
            usd_micros=step.usd_micros,
            tokens=step.tokens,
            inserted_at=None,
        )
        self.history.used.add(step.name)
        self.history.add(recorded, header or read_header(recorded))

    def _perform_atomically(self, spec: StepSpec, body: Callable[[], Any]) -> Any:
        """Commit the step function's database writes and the step's record in one transaction."""
        run, services = self._run, self._services
        unrecorded_cost: Cost | Exception = _FREE
        try:
            with run.uninterrupted(), ExitStack() as after_commit, services.storage.atomic_step() as storage:
                with run.user_code():
                    value = body()
                    unrecorded_cost = _resolve_cost(spec.cost, value)
                run.check()
                # Hold the gate through the commit, so that nothing is committed after the gate closes.
                after_commit.enter_context(services.gate)
                step, decoded = self._encode(spec, value, unrecorded_cost)
                unrecorded_cost = _FREE
                written = self._put(storage.pinned_to([run.job]), step)
                if not written.inserted:
                    raise _AlreadyRecorded
        except _AlreadyRecorded:
            pass
        except Exception:
            with run.engine():
                self._record_cost(spec.name, unrecorded_cost)
            raise
        with run.engine():
            return self._after_write(step, written, decoded, spec.header)


class _AlreadyRecorded(Exception):
    """Raised to roll back an atomic step that another run recorded first."""


def check_step_name(name: object) -> None:
    """Raise ``ValueError`` if ``name`` is not a valid step name."""
    if not isinstance(name, str) or not name:
        raise ValueError(f"A step name must be a non-empty string, got {name!r}.")
    if is_reserved(name):
        raise ValueError(f"Invalid step name {name!r}: names that start with '$' are reserved.")
    if len(name) > MAX_NAME_LENGTH or "\x00" in name or not _is_encodable(name):
        raise ValueError(
            f"Invalid step name {name[:40]!r}: use at most {MAX_NAME_LENGTH} characters, "
            "without NUL characters or lone surrogates."
        )


def _is_encodable(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def foreign_step_error(step: Step) -> ForeignReservedStep:
    return ForeignReservedStep(
        f"Step {step.name!r} of job {step.job_id} was recorded in another SDK's format. "
        "Run the job with the SDK that started it."
    )


def find_foreign_step(steps: Iterable[Step]) -> Step | None:
    """Return the first reserved step that the Elixir SDK recorded. Its value must not be interpreted (§2)."""
    return next(
        (step for step in steps if is_reserved(step.name) and envelope.is_etf(step.value or b"")), None
    )


def _resolve_cost(cost: CostOption, value: Any) -> Cost | Exception:
    """Return a step's cost, or the error in computing it. The step has been paid for and must be recorded."""
    try:
        price = cost(value) if callable(cost) else cost
    except Exception as error:
        return error
    if price is None:
        return _FREE
    if not isinstance(price, Cost):
        return TypeError(
            f"cost must be a Cost or a callable that returns a Cost, got {type(price).__name__}."
        )
    return price


def _cost_error(name: str, cause: Exception) -> Fail:
    error = Fail(
        f"The cost of step {name!r} could not be computed ({type(cause).__name__}: {cause}). Its value is "
        "recorded. Fix the cost and retry the job, which charges the step without calling it again."
    )
    error.__cause__ = cause
    return error


_FREE = Cost()
