"""Read and write the step history of a run, and check whether the run may continue (§8.2)."""

import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cached_property, partial
from typing import Any

from django_belay.contract import envelope
from django_belay.contract.backoff import foreign_step_delay
from django_belay.contract.encryption import Key, find_key, is_encrypted
from django_belay.contract.job import RunStatus, Step
from django_belay.contract.names import is_reserved
from django_belay.engine.durable.history import callbacks
from django_belay.engine.durable.history.budgets import Budgets
from django_belay.engine.durable.history.divergences import Divergences
from django_belay.engine.durable.history.earlier_calls import EarlierCalls
from django_belay.engine.durable.history.index import History
from django_belay.engine.outage import retry_during_outage
from django_belay.engine.run import CancelStage, Decline, Run, bind_keys
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import Cancel, JobNotFound, LeaseLost, Snooze
from django_belay.records import acceptance
from django_belay.records.cleanup import REPLACED
from django_belay.records.encrypted_data import decrypt_step, decrypt_steps, encrypt_step
from django_belay.records.quotas import LimitKey, Quota
from django_belay.records.reserved import COST, RULES
from django_belay.records.step_history import (
    Header,
    add_header_rules,
    find_foreign_step,
    read_header,
    read_header_rules,
    unwrap,
)
from django_belay.storage.base import NewStep, StepWritten, Storage
from django_belay.storage.base.steps import PendingStep


class StepRecords:
    """The step history of one run. A resumed job loads it in one query, and a first run skips that query.

    An encrypted job's records are encrypted on their way to the storage, and ``history`` has them decrypted.

    Attributes:
        is_read_only: Whether this is a replay, whose lookups never block on storage.
        defers_cancel: Whether a status check only sets ``is_cancel_requested``, because the job has cleanup code.
        is_replaced: Whether a fork that replaces the job requested its cancellation.
        has_tasks: Whether the run has several tasks, which must observe the records in their stored order.
        caps: The caps that each call of a step is charged to, and its keys.
        write_lock: Held while a step is written, so that ``history`` has the same order as the storage.
    """

    is_read_only = False

    def __init__(self, run: Run, services: Services, started: float | None = None) -> None:
        self._run = run
        self._services = services
        self.divergences = Divergences(run, services, is_read_only=self.is_read_only)
        self._history: History | None = None
        self._earlier_calls: EarlierCalls | None = None
        self._load_lock = threading.Lock()
        self.write_lock = threading.RLock()
        self.caps: dict[str, Sequence[tuple[LimitKey, Quota]]] = {}
        self._used: dict[str, object] = {}
        self.is_secret = is_encrypted(run.job.input)
        self._budgets = Budgets(run, services)
        self.is_cancel_requested = self.is_replaced = self.defers_cancel = self.has_tasks = False
        # When the last unused status was requested, and the monotonic time at which the job then continued.
        self._checked: tuple[datetime, float] | None = None if started is None else (run.claimed_at, started)

    @cached_property
    def history(self) -> History:
        with self._load_lock:  # The steps of an async job can run concurrently.
            if self._history is None:
                self._history = History(() if self._run.is_first else self._read_history())
                for problem in callbacks.iter_lost(self._history.steps, self._run.job.id):
                    if acceptance.name_record(problem) not in self._history.steps:
                        self.divergences.note(problem, callbacks.CURE)
            return self._history

    @cached_property
    def keys(self) -> Sequence[Key]:
        return bind_keys(self._run, self._services.options.encryption_keys)

    @cached_property
    def input_key(self) -> Key:
        """The key of an encrypted job's input, which its forks and cleanup jobs share."""
        return find_key(self._run.job.input, self.keys)

    def encrypt(self, step: NewStep) -> NewStep:
        """Return a step as it is stored."""
        return replace(step, value=encrypt_step(step.name, step.value, self.keys)) if self.is_secret else step

    def decrypt(self, steps: Sequence[Step]) -> Sequence[Step]:
        """Return stored steps as they were recorded."""
        return decrypt_steps(steps, self.keys) if self.is_secret else steps

    @property
    def earlier_calls(self) -> EarlierCalls:
        if self._earlier_calls is None:
            index = EarlierCalls(self.history)
            with self._load_lock:
                self._earlier_calls = self._earlier_calls or index
        return self._earlier_calls

    @property
    def has_history(self) -> bool:
        """Whether ``history`` is in memory."""
        return self._history is not None

    def find(self, name: str) -> Step | None:
        """Return the recorded step with this name, if any, and mark it as used."""
        history = self.history
        history.used.add(name)
        return history.steps.get(name)

    def names(self) -> list[str]:
        """Return the names of all recorded steps."""
        return list(self.history.steps)

    def skip(self, name: str) -> None:
        """Treat the calls inside a finished step as made, since its function does not run again."""
        history = self.history
        for nested in history.nested_in(name):
            history.used.add(nested)
            if nested in history.linked and nested in history.steps:
                self.track_name(nested)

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
            self._restart_if_overtaken(name, written)
            self._remember(step, written.value)
        self._snooze_if_foreign([self.history.steps[name]])
        self._raise_if_stopped(written.status)
        return envelope.decode(written.value)

    def record_in_step(self, name: str, header: Header, value: Any) -> Any:
        """Like ``record()``, but leave a cancellation or an exceeded budget to the end of the running step."""
        step = NewStep(name=name, value=envelope.encode(header.wrap(value)))
        with self.write_lock:
            written = self._write(step)
            if not written.status.is_held_by(self._run.lease):
                raise LeaseLost
            self._remember(step, written.value)
        return unwrap(envelope.decode(written.value))

    def record_quietly(self, name: str, value: Any) -> None:
        """Record a reserved step, even if the run must stop."""
        step = NewStep(name=name, value=envelope.encode(value))
        with self._run.uninterrupted(), self.write_lock:
            self._remember(step, self._write(step).value)

    def record_with(self, name: str, operation: Callable[[datetime], bytes | None]) -> bytes | None:
        """Record a step with a storage operation that also makes other changes. Return its value, if it is stored.

        ``operation`` gets the current time, and must be safe to repeat. If it returns no value, the record is read,
        because an earlier try may have stored it and lost the response.
        """

        def write() -> bytes | None:
            with self._services.gate:
                self._record_rules()
                value = operation(self._services.clock.now())
            recorded = None if value else self._services.storage.find_step(self._run.job.id, name)
            return recorded.value if recorded else value

        value = self.retry(write)
        if self.is_secret:
            value = decrypt_step(name, value, self.keys)
        if value is not None:
            self._remember(NewStep(name=name, value=value), value)
        return value

    def retry[T](self, operation: Callable[[], T]) -> T:
        """Call a storage operation that is safe to repeat, and retry it during an outage."""
        return retry_during_outage(self._run, operation, timeout_s=self._services.options.ack_retry_s)

    def diverge(self, problem: str, cure: str, *, is_fixable: bool = True) -> None:
        """Report a divergence, unless an operator has accepted it. See ``Divergences.add()``."""
        if acceptance.name_record(problem) not in self.history.steps:
            self.divergences.add(problem, cure, is_fixable=is_fixable)

    def track_name(self, name: str) -> None:
        """Track a step name. Using one twice in a run is a divergence."""
        marker = object()
        # setdefault() is atomic, so reuse by concurrent steps is detected too.
        if self._used.setdefault(name, marker) is not marker:
            self.diverge(acceptance.describe_reused_name(name), "Give each step a unique name.")

    def is_tracked(self, name: str) -> bool:
        return name in self._used

    def untrack_name(self, name: str) -> None:
        """Allow a failed step to be retried under the same name in this run."""
        self._used.pop(name, None)

    def _read_history(self) -> Iterable[Step]:
        job_id = self._run.job.id
        steps = self._run.prefetched_steps
        if steps is None:
            steps = self.retry(lambda: self._services.storage.get_steps(job_id))
        self._run.prefetched_steps = None
        self._snooze_if_foreign(steps)
        return self.decrypt(steps)

    def _snooze_if_foreign(self, steps: Iterable[Step]) -> None:
        """Raise ``Decline`` to leave the job to the Elixir SDK, if that SDK recorded a reserved step."""
        step = find_foreign_step(steps)
        if step is None:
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
        raise Decline(now + delay)

    def _restart_if_overtaken(self, name: str, written: StepWritten) -> None:
        """Start a concurrent run again if an attempt that lost its lease made this record, at an unknown position."""
        if self.has_tasks and not written.inserted and name not in self.history.steps:
            self._raise_if_stopped(written.status)
            raise Snooze(self._services.clock.now())

    def _read_status(self) -> RunStatus:
        try:
            return self._services.storage.get_run_status(self._run.job.id)
        except JobNotFound:
            raise LeaseLost from None

    def _raise_if_stopped(self, status: RunStatus) -> None:
        self._checked = None
        if not status.is_held_by(self._run.lease):
            raise LeaseLost
        self._budgets.check(status, is_cancelled=status.cancel_requested and self.defers_cancel)
        if status.cancel_requested:
            if not self.is_cancel_requested:
                self.retry(self._read_cancel_request)
            self.is_cancel_requested = True
            if not self.defers_cancel:
                self._run.advance_cancel(CancelStage.RAISED)
                raise Cancel(self._run.cancel_reason)

    def _read_cancel_request(self) -> None:
        storage = self._services.storage
        self._run.read_cancel_reason(storage)
        self.is_replaced = storage.find_step(self._run.job.id, REPLACED) is not None
        if self._run.undoable_steps:
            self._run.is_spared = self._run.is_cancelled_automatically(storage)

    def _write(self, step: NewStep) -> StepWritten:
        tries, step = 0, self.encrypt(step)
        if self._run.unrecorded_rules:  # _find_earlier_write() must compare the value that _store() stores.
            step = self._add_rules(step)

        def write() -> StepWritten:
            nonlocal tries
            tries += 1
            with self._services.gate:
                earlier = self._find_earlier_write(step) if tries > 1 else None
                return earlier or self._store(self._services.storage, step)

        written = self.retry(write)
        return self._decrypt_written(step.name, written) if self.is_secret else written

    def _put(self, storage: Storage, step: NewStep) -> StepWritten:
        """Like ``_write()``, but try only once, and in any storage."""
        written = self._store(storage, self.encrypt(step))
        return self._decrypt_written(step.name, written) if self.is_secret else written

    def _decrypt_written(self, name: str, written: Any) -> Any:
        if isinstance(written, PendingStep):
            return written._replace(wait=lambda: self._decrypt_written(name, written.wait()))
        return replace(written, value=decrypt_step(name, written.value, self.keys))

    def _store(self, storage: Storage, step: NewStep) -> StepWritten:
        """Record a step and charge its cost to every budget that includes the job, and to its caps."""
        job, ancestors = self._run.job, self._budgets.ancestors if step.has_cost else ()
        put, now = storage.put_step, self._services.clock.now()
        if self.caps and step.has_cost:
            call = step.name.removeprefix(COST).rpartition(":")[0] if is_reserved(step.name) else step.name
            if charges := [(key, cap.get_period(now)) for key, cap in self.caps.get(call, ())]:
                put = partial(put, charges=charges)
        if self._history and step.name in self._history.stored_names:
            step = replace(step, name=self._history.stored_names[step.name])
        if self._run.unrecorded_rules:
            step = self._add_rules(step)
            if is_reserved(step.name) or not read_header_rules(step.value):
                self._record_rules()
        try:
            written = put(job.id, step, ancestor_ids=ancestors, now=now)
        except JobNotFound:
            raise LeaseLost from None
        # Any other storage is that of a transaction, which may roll back.
        if storage is self._services.storage:
            self._run.unrecorded_rules = ""
        return written

    def _add_rules(self, step: NewStep) -> NewStep:
        """Let the result of a ``@step`` call state the run's rules, which saves a write."""
        if is_reserved(step.name):
            return step
        return replace(step, value=add_header_rules(step.value, self._run.unrecorded_rules))

    def _record_rules(self) -> None:
        """Record the run's rules unless the history has them. They must not follow any other record."""
        rules = self._run.unrecorded_rules
        if rules:
            step, services = NewStep(name=RULES + rules, value=b"null"), self._services
            try:
                services.storage.put_step(self._run.job.id, step, now=services.clock.now())
            except JobNotFound:
                raise LeaseLost from None
            self._run.unrecorded_rules = ""

    def _find_earlier_write(self, step: NewStep) -> StepWritten | None:
        """Find a write of this step whose response was lost, so that its cost is not charged twice."""
        recorded = self._services.storage.find_step(self._run.job.id, step.name)
        expected = step.value, step.usd_micros, step.tokens
        if recorded is None or (recorded.value, recorded.usd_micros, recorded.tokens) != expected:
            return None
        return StepWritten(value=recorded.value, inserted=True, status=self._read_status())

    def _remember(self, step: NewStep, value: bytes | None, header: Header | None = None) -> None:
        recorded = Step(self._run.job.id, 0, step.name, value, step.usd_micros, step.tokens, None)
        self.history.add(recorded, header or read_header(recorded))
