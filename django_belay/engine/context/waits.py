"""Signal waits and durable sleeps (§7, §8.1).

A waiting job parks, which frees its thread, slot and connection. When it is woken, its code runs from the
start and reaches the same wait again. Each wait therefore records its deadline before it first parks, and its
outcome as soon as that is known.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from django_belay.contract import envelope, names
from django_belay.contract.job import JSON, Signal, Step
from django_belay.contract.names import check_signal_key
from django_belay.contract.outcome import iso
from django_belay.contract.step_history import EARLY_WAKE
from django_belay.contract.wait_record import parse_utc_timestamp, wait_record
from django_belay.engine.context.calls import Calls
from django_belay.engine.context.steps import Steps, foreign_step_error
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import InvalidInput, LeaseLost, Park, SignalTimeout, Snooze

MAX_WAIT = timedelta(days=100 * 366)


@dataclass(slots=True, kw_only=True, frozen=True)
class Wait:
    """One ``wait_signal()`` call. ``occurrence`` counts the job's waits for the same name, from 1."""

    name: str
    occurrence: int
    scope: str | None
    read_scopes: tuple[str, ...]
    timeout: timedelta | None
    newer: bool


@dataclass(slots=True, kw_only=True, frozen=True)
class WaitOutcome:
    """The payload and timestamp of the signal that ended a wait. Both are ``None`` after a timeout."""

    payload: JSON = None
    inserted_at: datetime | None = None

    @property
    def is_timeout(self) -> bool:
        return self.inserted_at is None


@dataclass(slots=True, kw_only=True, frozen=True)
class RecordedWait:
    """The parameters that a wait recorded before it first parked."""

    until: datetime | None
    newer_than: datetime | None
    attempt: int | None


class Waits:
    """The signal waits and sleeps of one run."""

    def __init__(self, run: Run, services: Services, steps: Steps, calls: Calls) -> None:
        self._run = run
        self._services = services
        self._steps = steps
        self._calls = calls

    def signal(self, name: str, *, timeout: timedelta | None, scope: str | None, newer: bool) -> JSON:
        """Return a signal's payload, or park the job until the signal arrives."""
        job = self._run.job
        # Park is raised inside the block, so no interrupt can come between recording the deadline and
        # parking.
        with self._calls.durable(), self._run.engine():
            wait = Wait(
                name=name,
                occurrence=self._calls.number(partial(names.await_step, name)),
                scope=scope,
                read_scopes=names.read_scopes(job.id, job.workflow_id, scope),
                timeout=timeout,
                newer=newer,
            )
            outcome = self._find_outcome(wait) or self._resolve_or_park(wait)
        if outcome.is_timeout:
            raise SignalTimeout(
                f"Job {job.id} timed out waiting for signal {name!r} in {', '.join(wait.read_scopes)}."
            )
        return outcome.payload

    def clear(self, name: str, scope: str | None) -> bool:
        """Delete a signal unless an earlier run already did, and return whether it was deleted."""
        target_scope = names.job_scope(self._run.job.id) if scope is None else scope
        with self._calls.durable(), self._run.engine():
            step = names.clear_step(name, self._calls.number(partial(names.clear_step, name)))
            recorded = self._steps.find(step)
            if recorded is None:
                recorded = self._clear_once(step, target_scope, name)
            return envelope.decode(recorded.value) is True

    def allow_early_wake(self, name: str) -> None:
        """Record that resuming without this signal does not mean that an operator forced a timeout."""
        with self._run.engine():
            self._steps.record(EARLY_WAKE + name, True)

    def latest(self, name: str) -> JSON:
        """Return a signal's current payload, or ``None``, without recording a step."""
        job = self._run.job
        with self._run.engine():
            signal = self._find(names.read_scopes(job.id, job.workflow_id), name, None)
            return None if signal is None else signal.payload

    def _find_outcome(self, wait: Wait) -> WaitOutcome | None:
        step = self._steps.find(names.await_step(wait.name, wait.occurrence))
        return None if step is None else _read_outcome(step)

    def _resolve_or_park(self, wait: Wait) -> WaitOutcome:
        """Record and return the outcome if the signal has arrived or the wait timed out. Otherwise park."""
        record = self._find_record(wait)
        newer_than = record.newer_than if record is not None else self._last_seen(wait)
        signal = self._find(wait.read_scopes, wait.name, newer_than)
        if signal is not None:
            return self._record_outcome(
                wait, WaitOutcome(payload=signal.payload, inserted_at=signal.inserted_at)
            )
        now = self._services.clock.now()
        if record is None:
            until = None if wait.timeout is None else now + wait.timeout
            if until is not None and until <= now:
                return self._record_outcome(wait, WaitOutcome())
            record = self._record_start(wait, until, newer_than)
        elif (record.until is not None and record.until <= now) or self._was_timed_out(wait, record):
            return self._record_outcome(wait, WaitOutcome())
        raise Park(
            scope=names.job_scope(self._run.job.id) if wait.scope is None else wait.scope,
            name=wait.name,
            read_scopes=wait.read_scopes,
            deadline=record.until,
            newer_than=record.newer_than,
        )

    def _find_record(self, wait: Wait) -> RecordedWait | None:
        step = self._steps.find(names.await_until_step(wait.name, wait.occurrence))
        return None if step is None else _read_record(step)

    def _record_start(self, wait: Wait, until: datetime | None, newer_than: datetime | None) -> RecordedWait:
        value = wait_record(until=until, newer_than=newer_than, attempt=self._run.job.attempt)
        step = names.await_until_step(wait.name, wait.occurrence)
        return _read_record(self._steps.record_step(step, value))

    def _record_outcome(self, wait: Wait, outcome: WaitOutcome) -> WaitOutcome:
        """Record and return a wait's outcome. An outcome that another run recorded first takes precedence."""
        step = names.await_step(wait.name, wait.occurrence)
        # The version shows that a wait without a link is not nested. See History.infer_nesting().
        return _read_outcome(self._steps.record_step(step, {**_encode_outcome(outcome), "version": 2}))

    def _last_seen(self, wait: Wait) -> datetime | None:
        """Return the timestamp of the last signal received under this name, if the wait has ``newer`` set."""
        if not wait.newer:
            return None
        for occurrence in range(wait.occurrence - 1, 0, -1):
            step = self._steps.find(names.await_step(wait.name, occurrence))
            if step is not None and not (outcome := _read_outcome(step)).is_timeout:
                return outcome.inserted_at
        return None

    def _was_timed_out(self, wait: Wait, record: RecordedWait) -> bool:
        """Return whether an operator forced the wait to time out early.

        A timeout leaves the job's await columns set, whereas a signal clears them. The columns can also be
        left over from an earlier wait for the same name, if a run died between recording this wait and
        parking. The attempt number distinguishes that case, because parking does not consume an attempt.
        """
        job = self._run.job
        scope = names.job_scope(job.id) if wait.scope is None else wait.scope
        if (job.await_scope, job.await_name) != (scope, wait.name) or self._steps.find(
            EARLY_WAKE + wait.name
        ):
            return False
        return record.attempt == job.attempt or not self._has_timed_out_before(wait)

    def _has_timed_out_before(self, wait: Wait) -> bool:
        earlier = (names.await_step(wait.name, n) for n in range(1, wait.occurrence))
        steps = (self._steps.find(name) for name in earlier)
        return any(step is not None and _read_outcome(step).is_timeout for step in steps)

    def sleep(self, name: str, duration: timedelta) -> None:
        """Record the wake-up time on the first call, and snooze the job until that time has passed."""
        with self._calls.durable(), self._run.engine():
            occurrence = self._calls.number(partial(names.sleep_step, name))
            step_name = names.sleep_step(name, occurrence)
            step = self._steps.find(step_name)
            now = self._services.clock.now()
            if step is None:
                if (
                    occurrence > 1
                    and not self._run.definition.is_async
                    and self._steps.history.has_later_calls()
                ):
                    return  # The job got past this call under a version that did not repeat sleeps.
                step = self._steps.record_step(step_name, iso(now + duration))
            until = _read_timestamp(step)
            if until > now:
                raise Snooze(until)

    def _find(self, scopes: tuple[str, ...], name: str, newer_than: datetime | None) -> Signal | None:
        storage = self._services.storage
        return self._steps.retry(lambda: storage.find_signal(scopes, name, newer_than=newer_than))

    def _last_read(self, name: str) -> datetime | None:
        """Return the timestamp of the signal that the last wait returned, unless it was cleared since."""
        for step in reversed(self._steps.names()):
            stem, _, number = step.rpartition(":")
            if stem == f"$clear:{name}":
                break
            if stem == f"$await:{name}" and number != "until":
                return _read_outcome(self._steps.history.steps[step]).inserted_at
        return None

    def _clear_once(self, step: str, scope: str, name: str) -> Step:
        services, lease, sent_at = self._services, self._run.lease, self._last_read(name)

        def clear() -> Step | None:
            now = services.clock.now()
            with services.gate:
                services.storage.clear_signal_in_run(lease, scope, name, sent_at=sent_at, step=step, now=now)
            return services.storage.find_step(self._run.job.id, step)

        recorded = self._steps.retry(clear)
        if recorded is None:
            raise LeaseLost
        self._steps.remember(step, recorded.value or b"")
        return recorded


def check_signal_name(name: object) -> None:
    """Raise ``ValueError`` if ``name`` is not a valid signal name."""
    _check_text("Signal name", name)
    if names.is_reserved(str(name)):
        raise ValueError(f"Invalid signal name {name!r}: names that start with '$' are reserved.")


def check_scope(scope: str | None) -> str | None:
    """Return ``scope`` if it is ``None`` or a valid signal scope. Otherwise raise ``ValueError``."""
    if scope is not None:
        _check_text("Signal scope", scope)
    return scope


def _check_text(label: str, value: object) -> None:
    try:
        check_signal_key(label, value)
    except InvalidInput as error:
        raise ValueError(str(error)) from None
    if not value:
        raise ValueError(f"{label} must not be empty.")


def as_timeout(value: float | timedelta | None) -> timedelta | None:
    """Convert seconds to a timedelta. Raise ``ValueError`` if the duration is invalid or out of range."""
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int | float | timedelta):
        raise ValueError(f"The duration must be a number of seconds or a timedelta, got {value!r:.60}.")
    try:
        duration = value if isinstance(value, timedelta) else timedelta(seconds=value)
    except (OverflowError, ValueError):
        duration = MAX_WAIT + timedelta(1)
    if not timedelta(0) <= duration <= MAX_WAIT:
        raise ValueError(f"The duration must be between 0 and {MAX_WAIT.days:,} days, got {value!r:.60}.")
    return duration


def _encode_outcome(outcome: WaitOutcome) -> dict[str, JSON]:
    if outcome.inserted_at is None:
        return {"timeout": True}
    return {"payload": outcome.payload, "inserted_at": iso(outcome.inserted_at)}


def _read_outcome(step: Step) -> WaitOutcome:
    match _decode(step):
        case {"timeout": True}:
            return WaitOutcome()
        case {"payload": payload, "inserted_at": text} if (
            timestamp := parse_utc_timestamp(text)
        ) is not None:
            return WaitOutcome(payload=payload, inserted_at=timestamp)
    raise foreign_step_error(step)


def _read_record(step: Step) -> RecordedWait:
    value = _decode(step)
    if not isinstance(value, dict) or "until" not in value:
        raise foreign_step_error(step)
    until, newer_than = (parse_utc_timestamp(value.get(key)) for key in ("until", "newer_than"))
    if until is None and value["until"] is not None:
        raise foreign_step_error(step)
    return RecordedWait(until=until, newer_than=newer_than, attempt=value.get("attempt"))


def _read_timestamp(step: Step) -> datetime:
    timestamp = parse_utc_timestamp(_decode(step))
    if timestamp is None:
        raise foreign_step_error(step)
    return timestamp


def _decode(step: Step) -> Any:
    try:
        return envelope.decode(step.value)
    except envelope.EnvelopeError:
        raise foreign_step_error(step) from None
