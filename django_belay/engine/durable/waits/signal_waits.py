"""Wait for, read and clear the signals of a running job (§8.1)."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property, partial
from itertools import takewhile
from typing import Any

from django_belay.contract import envelope, names
from django_belay.contract.encryption import is_encrypted_data
from django_belay.contract.job import JSON, Job, Signal, Step
from django_belay.contract.key_order import in_jsonb_order
from django_belay.contract.names import check_signal_key
from django_belay.contract.outcome import Awaiting, iso
from django_belay.contract.refusals import recurring
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.steps import Steps, foreign_step_error
from django_belay.engine.durable.suspension import Wait, as_timeout
from django_belay.engine.durable.waits.branch_starts import get_start
from django_belay.engine.durable.waits.payloads import unprotect
from django_belay.exceptions import InvalidInput, LeaseLost, SignalTimeout
from django_belay.parsing.durations import Duration
from django_belay.records.reserved import AWAIT, CLEAR, FAILED, FORCED_TIMEOUT, TENANT_SCOPE, WOKE
from django_belay.records.step_history import await_step, await_until_step, clear_step, without_try
from django_belay.records.tenancy import add_tenant_scopes, get_schema, to_public_scope, to_tenant_scope
from django_belay.records.wait_record import parse_utc_timestamp, wait_record


@dataclass(slots=True, kw_only=True, frozen=True)
class WaitOutcome:
    """The signal that ended a wait. All fields are ``None`` after a timeout, and old records have no scope."""

    payload: JSON = None
    inserted_at: datetime | None = None
    scope: str | None = None


class SignalWait(Wait[JSON]):
    """One ``ctx.wait_signal()`` call."""

    signal: Awaiting
    #: Whether a subclass waits for a reserved name.
    is_internal = False

    def __init__(
        self,
        job_run: DurableRun,
        name: str,
        timeout: Duration | None = None,
        scope: str | None = None,
        newer: bool | None = None,
    ) -> None:
        if not self.is_internal:
            _check_signal(name, scope)
        duration, job = as_timeout(timeout), self._get_recipient(job_run)
        self._job_run, self._steps = job_run, job_run.steps
        self._parents = job_run.calls.sequence.parents
        self._occurrence = job_run.calls.numbering.number(partial(await_step, name))
        self.name = await_step(name, self._occurrence)
        self._start = await_until_step(name, self._occurrence)
        self._found = WaitOutcome()
        self._may_repeat, self._is_refused = self.is_internal or newer is not None, False
        self._resumed = self._steps.find(self._start)  # The start that an earlier run recorded.
        if self._resumed:
            self.deadline, newer_than = _read_start(self._resumed)
        else:
            self.deadline = None if duration is None else get_start(job_run) + duration
            newer_than = self._last_seen(name) if newer else None
        # The sweeper wakes a cleanup job for a signal to its own ID, so it must read that too.
        scopes = (*names.read_scopes(job.id, job.workflow_id, scope), names.job_scope(job_run.run.job.id))
        self.signal = Awaiting(
            scope=names.job_scope(job.id) if scope is None else scope,
            name=name,
            read_scopes=add_tenant_scopes(scopes, get_schema(job_run.run.job.meta)),
            newer_than=newer_than,
        )

    @staticmethod
    def _get_recipient(job_run: DurableRun) -> Job:
        return job_run.job

    def has_ended(self) -> bool:
        return self._steps.find(self.name) is not None

    def poll(self) -> bool:
        found = self.find()
        if found:
            self._found = found
            return True
        self._found = WaitOutcome()
        if (self.deadline and self.deadline <= self._job_run.services.clock.now()) or self._is_forced():
            return True
        if not self._steps.find(self._start):
            self.deadline, _ = _read_start(self._steps.record_step(self._start, self._describe()))
        return False

    def _describe(self) -> dict[str, JSON]:
        """Return the record that the wait makes before it first parks."""
        return wait_record(until=self.deadline, newer_than=self.signal.newer_than)

    def find(self) -> WaitOutcome | None:
        """Return the signal that ends the wait, if it has arrived."""
        signal = _find(self._job_run, self.signal.read_scopes, self.signal.name, self.signal.newer_than)
        if signal and signal.scope.startswith(TENANT_SCOPE):
            # A later signal from the public schema replaces the tenant's.
            signal = _find(self._job_run, (self.signal.scope,), signal.name, signal.inserted_at) or signal
        if signal and signal.scope == names.job_scope(self._job_run.run.job.id):
            self.is_exclusive = True  # A continuation does not inherit a signal that a wait has recorded.
        if signal is None:
            return None
        return WaitOutcome(payload=signal.payload, inserted_at=signal.inserted_at, scope=signal.scope)

    def get_end_time(self) -> datetime:
        # A forced timeout thus comes after any real event, and ends the wait with the earliest deadline.
        return self._found.inserted_at or self.deadline or datetime.max.replace(tzinfo=UTC)

    def record(self) -> None:
        found = self._found
        value: dict[str, JSON] = {"timeout": True}
        if found.inserted_at is not None:
            self._is_refused = not self._may_repeat and self._has_returned(found)
            if self._is_refused:
                return
            value = {"payload": in_jsonb_order(found.payload), "inserted_at": iso(found.inserted_at)}
            value["scope"] = found.scope
        # The version shows that a wait without a link is not nested. See calls/legacy.py.
        self._steps.record(self.name, {**value, "version": 2})

    def _has_returned(self, found: WaitOutcome) -> bool:
        """Return whether an earlier wait has returned this delivery. A stopped clock gives all the same time."""
        if next((one for one in self._iter_outcomes() if one.scope == found.scope), None) != found:
            return False
        # A record of 1.5 or earlier has no scope. The job may get that delivery as often as it could then.
        return replace(found, scope=None) not in self._iter_outcomes()

    def _iter_outcomes(self) -> Iterator[WaitOutcome]:
        """Yield the outcomes of the waits for this signal since it was last cleared, latest first."""
        retried = self._list_retried() if self._parents else ()
        for name, step in reversed(list(self._steps.history.steps.items())):
            stem, _, number = name.rpartition(":")
            if stem == f"{CLEAR}{self.signal.name}" and _decode(step) is True:
                break
            if stem == f"{AWAIT}{self.signal.name}" and number != "until" and name not in retried:
                yield _read_outcome(step)

    def _list_retried(self) -> set[str]:
        """Return the records in the failed tries of the steps around this wait, which repeats one of them."""
        history, steps = self._steps.history, set(map(without_try, self._parents))
        failed = (name.removeprefix(FAILED) for name in list(history.steps) if name.startswith(FAILED))
        return {name for call in failed if without_try(call) in steps for name in history.nested_in(call)}

    def check_refused(self) -> None:
        if self._is_refused:
            self._job_run.refusals.reject(
                f"waited for the signal {self.signal.name!r} again, and would get the same delivery.",
                "If each delivery counts, as with payments, use messages: handle.send() and ctx.receive(). "
                "Otherwise pass newer=True to wait for a later one, or newer=False to accept this one.",
            )

    def result(self) -> JSON:
        self.check_refused()
        outcome = _read_outcome(self._steps.history.steps[self.name])
        if outcome.inserted_at is None:
            scopes = dict.fromkeys(map(to_public_scope, self.signal.read_scopes))
            raise SignalTimeout(
                f"Job {self._job_run.run.job.id} timed out waiting for signal {self.signal.name!r} "
                f"in {', '.join(scopes)}."
            )
        return outcome.payload

    def _last_seen(self, name: str) -> datetime | None:
        """Return the timestamp of the last signal received under this name."""
        for occurrence in range(self._occurrence - 1, 0, -1):
            step = self._steps.history.steps.get(await_step(name, occurrence))
            sent_at = None if step is None else _read_outcome(step).inserted_at
            if sent_at:
                return sent_at
        return None

    @cached_property
    def _forced_timeout(self) -> JSON:
        """The timeout that an operator forces by rescheduling an awaiting job."""
        job = self._job_run.run.job
        if job.await_name is None:  # A signal woke the job, or it was retried.
            return None
        signal = _find(self._job_run, (names.job_scope(job.id),), FORCED_TIMEOUT, None)
        return signal and signal.payload

    def _is_forced(self) -> bool:
        """Return whether a forced timeout is due, and no wait has started or ended since it was set."""
        record = self._forced_timeout if self._resumed else None
        if not record:
            return False
        ready_at = parse_utc_timestamp(record["ready_at"])
        if ready_at is None or ready_at > self._job_run.services.clock.now():
            return False
        steps = reversed(list(self._steps.history.steps.values()))
        # The steps that this run has recorded have no number yet.
        later = takewhile(lambda step: not 0 < step.seq < record["next_seq"], steps)
        if any(step.name.startswith((AWAIT, WOKE)) for step in later):
            return False
        self.is_exclusive = True  # It ends only one of several waits, so the others must be polled again.
        return True


def read_signal(job_run: DurableRun, name: str) -> JSON:
    """Return a signal's current payload, or ``None``, without recording a step."""
    job = job_run.job
    with job_run.run.engine():
        signal = _find(job_run, names.read_scopes(job.id, job.workflow_id), name, None)
        return None if signal is None else in_jsonb_order(signal.payload)


def clear_signal(job_run: DurableRun, name: str, scope: str | None) -> bool:
    """Delete a signal unless an earlier run already did, and return whether it was deleted."""
    _check_signal(name, scope)
    with job_run.calls.durable(), job_run.run.engine():
        step = clear_step(name, job_run.calls.numbering.number(partial(clear_step, name)))
        recorded = job_run.steps.find(step)
        return (
            envelope.decode(recorded.value if recorded else _clear_once(job_run, step, scope, name)) is True
        )


def _clear_once(job_run: DurableRun, step: str, scope: str | None, name: str) -> bytes:
    services, lease, sent_at = job_run.services, job_run.run.lease, _last_read(job_run.steps, name)
    target = names.job_scope(job_run.job.id) if scope is None else scope
    target = to_tenant_scope(target, get_schema(job_run.run.job.meta))

    def clear(now: datetime) -> None:
        services.storage.clear_signal_in_run(lease, target, name, sent_at=sent_at, step=step, now=now)

    value = job_run.steps.record_with(step, clear)
    if value is None:
        raise LeaseLost
    return value


def _last_read(steps: Steps, name: str) -> datetime | None:
    """Return the timestamp of the signal that the last wait returned, unless it was cleared since."""
    for step in reversed(steps.names()):
        stem, _, number = step.rpartition(":")
        if stem == f"{CLEAR}{name}":
            break
        if stem == f"{AWAIT}{name}" and number != "until":
            return _read_outcome(steps.history.steps[step]).inserted_at
    return None


def _find(
    job_run: DurableRun, scopes: tuple[str, ...], name: str, newer_than: datetime | None
) -> Signal | None:
    storage = job_run.services.storage
    signal = job_run.steps.retry(lambda: storage.find_signal(scopes, name, newer_than=newer_than))
    if signal and is_encrypted_data(signal.payload):
        return replace(signal, payload=unprotect(job_run, signal.payload))
    return signal


def _check_signal(name: object, scope: object) -> None:
    """Raise ``ValueError`` if a signal's name or scope is invalid."""
    _check_text("Signal name", name)
    if names.is_reserved(str(name)):
        raise recurring(ValueError(f"Invalid signal name {name!r}: names that start with '$' are reserved."))
    if scope is not None:
        _check_text("Signal scope", scope)


def _check_text(label: str, value: object) -> None:
    try:
        check_signal_key(label, value)
    except InvalidInput as error:
        raise recurring(ValueError(str(error))) from None
    if not value:
        raise recurring(ValueError(f"{label} must not be empty."))


def _read_outcome(step: Step) -> WaitOutcome:
    match _decode(step):
        case {"timeout": True}:
            return WaitOutcome()
        case {"payload": payload, "inserted_at": text, **rest}:
            timestamp = parse_utc_timestamp(text)
            if timestamp is not None:
                scope = str(rest["scope"]) if "scope" in rest else None
                return WaitOutcome(payload=payload, inserted_at=timestamp, scope=scope)
    raise foreign_step_error(step)


def _read_start(step: Step) -> tuple[datetime | None, datetime | None]:
    """Return the deadline and the ``newer_than`` that a wait recorded before it first parked."""
    value = _decode(step)
    if not isinstance(value, dict) or "until" not in value:
        raise foreign_step_error(step)
    until, newer_than = (parse_utc_timestamp(value.get(key)) for key in ("until", "newer_than"))
    if until is None and value["until"] is not None:
        raise foreign_step_error(step)
    return until, newer_than


def _decode(step: Step) -> Any:
    try:
        return envelope.decode(step.value)
    except envelope.EnvelopeError:
        raise foreign_step_error(step) from None
