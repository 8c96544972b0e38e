"""Decide the outcome of an attempt that did not succeed (§7). Nothing here reads or writes the storage.

The first row that applies gives the outcome:

=================================================  ============================================================
An interrupt, such as ``Snooze`` or ``Cancel``     Its own outcome
A mismatch with the step history                   ``Retried`` or ``Frozen``. See ``mismatches``.
An error that is not final                         ``Retried``, or ``Snoozed`` if the retry is free
A decision. See ``accidents``.                     ``Failed``
An accident, with new attempts after an unfreeze   ``Retried``
An accident, with work to undo or a turn to hold   ``Frozen``
Any other accident                                 ``Failed``
=================================================  ============================================================

A freeze gives the last attempt back. Once the job is unfrozen, each failure raises ``max_attempts`` by one, until it has
had as many attempts as a new job. With ``max_attempts=3``, attempt 3 freezes the job. It resumes with attempts 3, 4
and 5, and the last of them freezes it again.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Literal, NamedTuple

from django_belay.contract.error_entry import FAILING_SINCE, OUT_OF_TIME, list_leaves, named_entry, step_field
from django_belay.contract.job import JSON, Job
from django_belay.contract.lazy import resolve_lazy
from django_belay.contract.outcome import (
    ACCIDENT,
    DECISION,
    DIFFERENCE,
    FALLBACK_STEP,
    HANDLER_STEP,
    NO_RERUN,
    Awaiting,
    Cancelled,
    Failed,
    Frozen,
    Outcome,
    Retried,
    Snoozed,
    iso,
)
from django_belay.engine.endings import accidents, outcomes
from django_belay.engine.endings.mismatches import classify_mismatch, find_difference, find_mismatch
from django_belay.engine.endings.periods import Period
from django_belay.engine.options import Backoff
from django_belay.engine.run import Decline, Halt
from django_belay.exceptions import (
    BudgetStop,
    Cancel,
    Fail,
    LeaseLost,
    Park,
    ReplayDiverged,
    Shutdown,
    SignalTimeout,
    Snooze,
)
from django_belay.records import handled_error, unfreezing
from django_belay.records.cleanup import COMPENSATING, UNDONE
from django_belay.records.compensations import has_work_to_undo
from django_belay.registry import JobOptions


class Ending(NamedTuple):
    """What is known about an attempt that did not succeed.

    Attributes:
        error: The exception that ended it, if there was one.
        failure: The error entry if there was no exception, as when the job's last lease has expired.
        is_engine_error: Whether ``failure`` is an error inside the engine. Any other ``failure`` is final.
        retry_at: An extension's choice, which overrides the job's options.
        handled: What the job did after its error, if that stops it. No error is then retried, even one that middleware
            raises instead.
        fallback_steps: If it isn't stopped, the calls of the handlers that the error has left. Every run returns to those.
        is_retry_free: Whether a ``RetryAfter`` snoozes the job instead of consuming the attempt.
        has_advanced: Whether a step has finished since the last failure, which restarts the count of zero delays.
        records: The job's records, unless they are unknown.
        period: The period of ``retry_for``, if that limits the retries of the error.
        is_out_of_time: Whether that period has no room for another attempt.
    """

    error: BaseException | None = None
    failure: Mapping[str, JSON] | None = None
    is_engine_error: bool = False
    retry_at: datetime | Literal["never"] | None = None
    handled: handled_error.HandledError | None = None
    fallback_steps: Sequence[str] = ()
    is_retry_free: bool = False
    has_advanced: bool = False
    records: accidents.Records | None = None
    period: Period | None = None
    is_out_of_time: bool = False

    def with_error(self, error: BaseException) -> Ending:
        """Return the ending with this error, which middleware or the engine may have raised in place of the job's."""
        return self._replace(error=error)

    @property
    def is_free(self) -> bool:
        return self.is_retry_free and self.error is not None and outcomes.is_only_retry_after(self.error)

    def is_final(self, job: Job, options: JobOptions) -> bool:
        """Return whether the job fails, unless it is frozen or has new attempts after an unfreeze."""
        if self.error is None:
            return not self.is_engine_error or job.attempt >= job.max_attempts
        error = outcomes.primary_exception(self.error)
        if isinstance(error, Fail | BudgetStop | LeaseLost | Shutdown | Park | Snooze | Cancel):
            return isinstance(error, Fail | BudgetStop)
        if self.retry_at or self.is_free:
            return self.retry_at == "never"
        if self.handled or self.is_out_of_time:
            return True
        # A wait's timeout is recorded, so it can only recur.
        has_timed_out = any(isinstance(one, SignalTimeout) for one in list_leaves(error))
        return has_timed_out or outcomes.is_final(error, job, options)


class Rules(NamedTuple):
    """The options and settings that apply to an ending.

    Attributes:
        backoff: The job's, or else the project's.
        max_attempts: The attempts that a new job of this kind gets.
        skips_backoffs: Whether a zero delay is retried at once, however often it is repeated.
        finds_accidents: Whether to tell accidents from decisions, because the job or an ancestor may be frozen.
        freezes_accidents: Whether the job itself may be.
        holds_turn: Whether it is frozen even if it has no work to undo.
    """

    options: JobOptions
    now: datetime
    backoff: Backoff | None
    max_attempts: int
    skips_backoffs: bool = False
    finds_accidents: bool = False
    freezes_accidents: bool = False
    holds_turn: bool = False


def decide(ending: Ending, job: Job, rules: Rules) -> Outcome | None:
    """Return the outcome to store, or ``None`` if the attempt has lost its lease."""
    if ending.error is None:
        entry = dict(ending.failure or {})
        if ending.is_final(job, rules.options):
            return _fail(entry, ending, job, rules)
        return Retried(ready_at=rules.now + outcomes.backoff_delay(rules.backoff, job), error=entry)
    outcome = _classify(outcomes.primary_exception(ending.error), ending, job, rules)
    if isinstance(outcome, Retried | Failed) and (difference := find_difference(ending.error)):
        cause = find_mismatch(ending.error)  # Middleware may have wrapped it.
        if isinstance(cause, ReplayDiverged):
            outcome = Failed(error=outcomes.build_error_entry(cause, job, now=rules.now))
        return classify_mismatch(outcome, difference, job)
    return _fail(outcome.error, ending, job, rules) if isinstance(outcome, Failed) else outcome


def _classify(error: BaseException, ending: Ending, job: Job, rules: Rules) -> Outcome | None:
    """Return the outcome for a job that is never frozen."""
    now = rules.now
    match error:
        case LeaseLost():
            return None
        case Shutdown():
            return Snoozed(until=now)
        case Park():
            return _park_to_outcome(error)
        case Snooze(until=until):
            return Snoozed(until=until, is_declined=isinstance(error, Decline))
        case Cancel(reason=reason):
            return Cancelled(reason=resolve_lazy(reason))
        case Fail(reason=reason):
            return Failed(error=named_entry(str(reason), attempt=job.attempt, at=now) | step_field(error))
        case BudgetStop(detail=detail):
            stop = named_entry("budget_exceeded", attempt=job.attempt, at=now, detail=detail)
            return Failed(error={**stop, "expected": True} if outcomes.is_expected(error) else stop)
    entry = outcomes.build_error_entry(error, job, now=now)
    if outcomes.is_expected(error):
        entry["expected"] = True
    if ending.is_final(job, rules.options):
        return Failed(error={**entry, OUT_OF_TIME: True} if ending.is_out_of_time else entry)
    if isinstance(ending.retry_at, datetime):
        return Retried(ready_at=ending.retry_at, error=entry)
    retry = _plan_retry(error, entry, ending, job, rules)
    return Snoozed(until=retry.ready_at) if ending.is_free else retry


def _park_to_outcome(park: Park) -> Awaiting:
    return Awaiting(
        scope=park.scope,
        name=park.name,
        read_scopes=park.read_scopes,
        deadline=park.deadline,
        newer_than=park.newer_than,
        others=park.others,
    )


def _plan_retry(
    error: BaseException, entry: dict[str, JSON], ending: Ending, job: Job, rules: Rules
) -> Retried:
    """Return a job's next attempt after ``error``. Its error entry counts the zero delays in a row."""
    earlier = 0 if ending.has_advanced else outcomes.count_zero_delays(job)
    if not rules.skips_backoffs and outcomes.has_zero_delay(error, job, now=rules.now):
        entry = {**entry, outcomes.ZERO_DELAYS: earlier + 1}
    delay = outcomes.delay_after(error, rules.backoff, job, now=rules.now, zero_delays=earlier)
    if ending.period:
        entry, delay = {**entry, FAILING_SINCE: iso(ending.period.since)}, ending.period.fit(delay)
    return Retried(ready_at=rules.now + delay, error=entry, adds_attempt=ending.period is not None)


def _fail(entry: dict[str, JSON], ending: Ending, job: Job, rules: Rules) -> Failed | Frozen | Retried:
    """Return the outcome for a final error, which must not undo the job's work if it is an accident."""
    error, records = ending.error, ending.records or {}
    child_ids = accidents.list_child_ids(records)
    marker = records.get(UNDONE)
    if error is None or isinstance(error, Halt):  # The run that wrote a marker may have died before its ack.
        marker = marker or handled_error.find_due_freeze(job.id, records.values())
    handled = ending.handled or (handled_error.HandledError.read(marker, ()) if marker else None)
    children = [] if error is None else accidents.list_handler_steps(error, child_ids)
    described = {**entry, **_describe_handlers(handled, ending.fallback_steps, children)}
    if not rules.finds_accidents:
        return Failed(error=described)
    if marker:
        is_decided = not handled_error.is_accident(marker)
    else:
        is_decided = error is not None and accidents.is_decision(error, rules.options, child_ids)
    if is_decided:
        return Failed(error=described if job.parent_id is None else {**described, DECISION: True})
    retry = None if handled else _find_new_attempt(entry, ending, job, rules)
    if retry:
        return replace(retry, adds_attempt=True)
    entry = described
    if error is not None and accidents.has_child_without_rerun(error, child_ids):
        entry[NO_RERUN] = True
    # If the history can't be read, there may be work to undo.
    may_undo = ending.records is None or (COMPENSATING not in records and has_work_to_undo(records.values()))
    holds_turn = rules.holds_turn and COMPENSATING not in records
    if not (holds_turn or (may_undo and rules.freezes_accidents)):
        return Failed(error=entry)
    difference = (
        accidents.ENGINE_ERROR
        if ending.is_engine_error
        else accidents.describe_accident(entry, error, child_ids)
    )
    return Frozen(error={**entry, DIFFERENCE: difference, ACCIDENT: True})


def _describe_handlers(
    handled: handled_error.HandledError | None, fallback_steps: Sequence[str], children: Sequence[str]
) -> dict[str, JSON]:
    """Return the keys of an error entry that name the calls of handlers, which group actions look for."""
    fields: dict[str, JSON] = {}
    if handled or children:
        calls = [*(handled.calls if handled else ()), *children]
        fields[HANDLER_STEP] = accidents.join_handler_steps(calls) or "ctx"  # It may only have waited.
    elif fallback_steps:
        fields[FALLBACK_STEP] = accidents.join_handler_steps(fallback_steps)
    if handled and not handled.can_force:
        fields[NO_RERUN] = True
    return fields


def _find_new_attempt(entry: dict[str, JSON], ending: Ending, job: Job, rules: Rules) -> Retried | None:
    """Return another attempt for a job that has resumed, if only its ``max_attempts`` prevents one."""
    record, error = unfreezing.find_record(ending.records or {}), ending.error
    if record is None or ending.is_out_of_time:
        return None
    allowed = min(job.max_attempts, rules.max_attempts)
    anew = replace(job, attempt=unfreezing.count_failures(job, record) + 1, max_attempts=allowed)
    if error is None:
        if anew.attempt >= allowed or not (
            ending.is_engine_error or entry["error"] == accidents.LEASE_EXPIRED
        ):
            return None
        backoff = rules.backoff if ending.is_engine_error else None  # An expired lease has the default (§6).
        return Retried(ready_at=rules.now + outcomes.backoff_delay(backoff, anew), error=entry)
    is_halted = isinstance(outcomes.primary_exception(error), Halt)
    if is_halted or outcomes.is_final(error, anew, rules.options):
        return None
    return _plan_retry(error, entry, ending, anew, rules)
