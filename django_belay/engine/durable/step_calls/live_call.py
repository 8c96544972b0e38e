"""Call the function of a ``@step`` call that has no recorded outcome, until it returns or fails for good.

Each failed attempt that is to be retried adds a record, starting with ``$retry:charge#2:1``, that says when the next
attempt is due. Counting these gives the attempt's number in any run.

The methods that run the function exist twice, for synchronous and async steps. Change both.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property, partial
from typing import Any, NoReturn

from django_belay.contract import envelope
from django_belay.contract.error_entry import FAILING_SINCE
from django_belay.contract.job import Job, Step
from django_belay.contract.json_value import JsonError
from django_belay.contract.outcome import iso
from django_belay.engine.caller.error_sets import ErrorSet
from django_belay.engine.caller.sequences import CallSequence, RunningStep
from django_belay.engine.durable.calls import keys, path_checks
from django_belay.engine.durable.calls.matching import Refused
from django_belay.engine.durable.calls.refusals import check_refused
from django_belay.engine.durable.compensations import undo
from django_belay.engine.durable.history.exception_records import store_exception
from django_belay.engine.durable.history.steps import StepSpec
from django_belay.engine.durable.limits.throttling import Throttled
from django_belay.engine.durable.limits.unconfirmed import check_wait_at_cap
from django_belay.engine.durable.step_calls import argument_watch, step_retries
from django_belay.engine.durable.step_calls.admission import admit, admit_async
from django_belay.engine.durable.step_calls.identified_call import IdentifiedCall
from django_belay.engine.durable.suspension import in_branch
from django_belay.engine.durable.waits.step_waits import StepWait
from django_belay.engine.durable.waits.timers import LimitTimer, Timer
from django_belay.engine.durable.waits.waiting import wait_for, wait_for_async
from django_belay.engine.endings.outcomes import (
    ZERO_DELAYS,
    delay_after,
    find_requested_delay,
    has_retry_after,
    has_zero_delay,
    note_pause,
)
from django_belay.engine.limits.debits import charge_retry
from django_belay.engine.options import Backoff
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import BelayError, Interrupt, LeaseLost, Snooze
from django_belay.records.compensations import is_work
from django_belay.records.reserved import FAILED, RETRY
from django_belay.records.step_history import Header


class _BackOff(Interrupt):
    """Raised inside a call whose next attempt must wait."""

    def __init__(self, until: datetime) -> None:
        self.until = until


class LiveCall:
    """The attempts of a call in this run."""

    def __init__(self, call: IdentifiedCall) -> None:
        job_run = call.job_run
        self._call, self._calls = call, call.calls
        self._steps, self._run, self._services = call.calls.steps, job_run.run, job_run.services
        self._attempt_number = call.next_attempt
        self._has_failed = self._has_waited = self._owes_queue_units = False
        self._attempt_started_s = 0.0
        self._duration_ms = 0
        self._first_declaration: Step | None = None
        self._nested_errors = ErrorSet()

    @cached_property
    def _policy(self) -> step_retries.RetryPolicy:
        return self._call.create_policy()

    def run(self, function: Callable[[], Any]) -> Any:
        call = self._call
        try:
            while True:
                try:
                    return call.job_run.run_step(call.name, partial(self._make_attempts, function))
                except (_BackOff, Throttled) as backoff:
                    create_timer = self._back_off(backoff)
                wait_for(call.job_run, create_timer)
        except (Exception, asyncio.CancelledError) as error:
            self._note_failure(error)
            raise

    def _make_attempts(self, function: Callable[[], Any]) -> Any:
        """Call the function until it returns, fails for good or has a backoff that cannot be spent in place."""
        while True:
            try:
                return self._perform(function)
            except _BackOff as backoff:
                until = backoff.until
                if not (
                    self._may_wait_in_place(until) and StepWait.for_backoff(self._call.job_run, until).run()
                ):
                    raise
            self._has_waited = True

    def _perform(self, function: Callable[[], Any]) -> Any:
        call = self._call
        self._prepare()
        sequence = self._new_sequence()
        try:
            with call.job_run.in_step(sequence, call.invocation):
                admit(call.job_run, call.definition.function, call.definition.cost)
                if call.watch:
                    call.watch.check_unaffected()
                if call.throttle:
                    call.throttle.wait()
                if call.definition.undo:
                    self._run.begin_undoable(call.name)
                    self._declare_undo()
                if keys.asks_on_loop.get(call.definition.identifier):
                    call.key.store_in_advance()
                body = partial(self._call_function, function, sequence)
                return call.decode(self._steps.perform(self._create_spec(), body))
        except Refused:
            self._note_refusal()
            raise
        except Exception as error:
            call.key.settle()
            if until := self._retry(error):
                raise _BackOff(until)  # noqa: B904
            raise
        finally:
            if call.definition.undo:
                self._run.end_undoable(call.name)
            self._nested_errors.clear()
            if call.throttle and call.throttle.must_settle:
                call.throttle.settle()

    def _call_function(self, function: Callable[[], Any], sequence: CallSequence) -> Any:
        key, started_at, value = self._call.key, self._services.clock.now(), None
        try:
            key.is_in_function = True
            value = function()
        finally:
            self._end_function(value)
        self._note_return(started_at)
        sequence.unawaited.check()
        return value

    async def run_async(self, function: Callable[[], Awaitable[Any]]) -> Any:
        call = self._call
        coordinator = call.job_run.coordinator
        try:
            while True:
                try:
                    return await coordinator.run_step(call.name, partial(self._make_attempts_async, function))
                except (_BackOff, Throttled) as backoff:
                    create_timer = self._back_off(backoff)
                await wait_for_async(call.job_run, create_timer)
        except (Exception, asyncio.CancelledError) as error:
            self._note_failure(error)
            raise

    async def _make_attempts_async(self, function: Callable[[], Awaitable[Any]]) -> Any:
        call = self._call
        while True:
            try:
                return await self._perform_async(function)
            except _BackOff as backoff:
                call.job_run.release_later(backoff)
                decide = partial(self._may_wait_in_place, backoff.until)
                may_wait = await call.job_run.coordinator.call(
                    decide, in_job_thread=self._policy.checks_repeatability
                )
                if not (may_wait and await StepWait.for_backoff(call.job_run, backoff.until).run_async()):
                    raise
                # Break the cycle with asgiref's frames, which can't be cleared while a thread is running them.
                backoff.__traceback__ = None
            self._has_waited = True

    async def _perform_async(self, function: Callable[[], Awaitable[Any]]) -> Any:
        call, in_thread = self._call, self._call.job_run.coordinator.call
        await in_thread(self._prepare)
        sequence = self._new_sequence()
        try:
            with call.job_run.in_step(sequence, call.invocation):
                await admit_async(call.job_run, call.definition.function, call.definition.cost)
                if call.watch:
                    call.watch.check_unaffected()
                if call.throttle:
                    await call.throttle.wait_async()
                if call.definition.undo:
                    self._run.begin_undoable(call.name)
                    await in_thread(self._declare_undo)
                if keys.asks_on_loop.get(call.definition.identifier, True) and call.key.must_store():
                    await in_thread(call.key.store_in_advance)
                body = partial(self._await_function, function, sequence)
                value = await call.job_run.perform_async(self._create_spec(), body)
                keys.asks_on_loop.setdefault(call.definition.identifier, False)
                return call.decode(value)
        except Refused:
            await in_thread(self._note_refusal)
            raise
        except (Exception, asyncio.CancelledError) as error:
            if call.key.is_unsettled:
                await in_thread(call.key.settle)
            # Raising this in the other thread would put the error in a reference cycle with a future.
            if isinstance(error, Exception) and (until := await in_thread(partial(self._retry, error))):
                raise _BackOff(until)  # noqa: B904
            raise
        except GeneratorExit:  # The coroutine can no longer await.
            call.throttle = None
            raise
        finally:
            if call.definition.undo:
                self._run.end_undoable(call.name)
            self._nested_errors.clear()
            if call.throttle and call.throttle.must_settle:
                await in_thread(call.throttle.settle)

    async def _await_function(self, function: Callable[[], Awaitable[Any]], sequence: CallSequence) -> Any:
        key, started_at, value = self._call.key, self._services.clock.now(), None
        try:
            key.is_in_function = True
            value = await function()
        finally:
            self._end_function(value)
        self._note_return(started_at)
        sequence.unawaited.check()
        return value

    def _end_function(self, value: Any) -> None:
        call = self._call
        call.key.is_in_function = False
        if call.watch:
            call.watch.after_attempt(call.header, value)
        if self._calls.unloaded:
            self._calls.check_classes(call.header.parents)

    def _prepare(self) -> None:
        """Check that the function may run now."""
        call = self._call
        self._calls.check_stop()
        if call.job_run.has_returned and not call.outer.parents:  # The caller has outlived its job.
            raise LeaseLost
        with self._run.engine():
            previous_attempt = self._attempt_number - 1
            retry = self._steps.find(f"{RETRY}{call.name}:{previous_attempt}") if previous_attempt else None
            if retry and not self._has_waited:
                until = self._calls.backoffs.get_end(retry)
                if until > self._services.clock.now() and not self._steps.is_read_only:
                    raise _BackOff(until)
            if self._steps.history.loaded and not self._has_started_before():
                action = f"called step {call.name!r}"
                call.job_run.refusals.check_guards(action, call.outer, call.key.get_runner())
            self._steps.look_up(call.name)
            if self._steps.history.loaded and self._has_started_before():
                check_wait_at_cap(call.job_run, call.name)
            self._calls.numbering.record_started(call.outer)
            services = self._services
            if self._owes_queue_units and not charge_retry(self._run, services):
                self._retry_in_new_run("its queue's rate limit has no room", services.clock.now())
        self._owes_queue_units = False
        self._attempt_started_s = self._run.elapsed_s
        if call.watch:
            call.watch.before_attempt(call.header)

    def _has_started_before(self) -> bool:
        call = self._call
        return call.header.position in self._steps.history.calls or self._steps.has_run_before(call.name)

    def _new_sequence(self) -> CallSequence:
        call = self._call
        retries, header = call.definition.retries, call.header
        if retries.timeout:  # Only a new run starts the step's timeout again.
            self._run.steps_with_timeout.add(call.name)
        step = RunningStep(call.name, self._attempt_number, call.key.get, self._nested_errors, retries)
        return CallSequence(call.outer, call.name, header.parents, step, header)

    def _declare_undo(self) -> None:
        call, key = self._call, self._call.key
        # Without a digest, the record does not entitle the call to its key in the next run.
        record = key.record._replace(digest="") if key.find_unanswered() else key.record
        self._first_declaration = undo.declare(
            call.job_run, call.definition, call.derive_outer_header(), call.values, record
        )
        if record.digest:
            key.store()  # Unless the declaration has it.

    def _note_return(self, started_at: datetime) -> None:
        call = self._call
        if call.key.is_lost:  # The function has caught the mismatch, so its result must not be recorded.
            self._calls.check_stop()
        check_refused(self._calls, call.name)
        if self._steps.history.loaded:
            self._calls.check_handler(self._calls.handlers.find_inside(call.name))
        path_checks.check_abandoned(self._calls, call.name)
        call.key.has_returned = True
        duration = self._services.clock.now() - started_at
        self._duration_ms = max(int(duration.total_seconds() * 1000), 0)

    def _create_spec(self) -> StepSpec:  # Storing this would create a reference cycle.
        name, definition, throttle = self._call.name, self._call.definition, self._call.throttle
        return StepSpec(
            name,
            throttle.watch_cost(definition.cost) if throttle else definition.cost,
            definition.atomic,
            self._encode,
            self._describe_result,
            self._call.get_callback_delay,
        )

    def _encode(self, value: Any) -> Any:
        call = self._call
        try:
            return call.definition.codec.encode(value)
        except JsonError as error:
            raise envelope.EnvelopeError(
                f"The result of step {call.name!r} does not match its return annotation: "
                f"value{error.short_path}: {error.message}"
            ) from None

    def _describe_result(self, value: Any) -> Header:
        call = self._call
        header = call.derive_outer_header()
        header.duration_ms = self._duration_ms
        if header.has_read_key is None and call.key.was_stored_in_advance:
            header.has_read_key = False
        if call.watch:
            call.watch.make_room(header, value)
        return header

    def _note_refusal(self) -> None:
        """Keep an attempt that was stopped before its work from being undone."""
        call = self._call
        call.key.settle()
        declaration, self._first_declaration = self._first_declaration, None
        has_work = any(map(is_work, self._steps.history.nested_in(call.name)))
        if declaration and not has_work and call.name in self._calls.refused:
            undo.note_no_effect(call.job_run, call.derive_outer_header(), declaration)

    def _note_failure(self, error: BaseException) -> None:
        """Keep a final failure or a cancellation, which is recorded only if the job moves past it."""
        call = self._call
        if isinstance(error, Exception):
            call.note_nested_error(error)
            # The work is done, unless a commit failed, so the job must not catch this and run a fallback.
            if call.key.has_returned and (isinstance(error, BelayError) or not call.definition.atomic):
                self._calls.request_stop(error)
            value: dict[str, Any] = {"error": store_exception(error, self._run, self._services)}
            value |= self._calls.handlers.describe_left(error)
        else:
            value = {"cancelled_after": round(time.monotonic() - (call.job_run.started or 0), 3)}
        self._calls.deferred.add(FAILED + call.name, call.header, value, error, call.outer)

    def _retry(self, error: Exception) -> datetime | None:
        """Record a failed attempt and return when its backoff ends, unless the failure is final."""
        call = self._call
        options, services = self._policy.options, self._services
        job = replace(self._run.job, attempt=self._attempt_number, max_attempts=options.max_attempts or 1)
        backoff = options.backoff or services.options.backoff
        zero_delays = self._calls.backoffs.count_zero_delays(call.name, self._attempt_number - 1)
        if call.throttle and call.throttle.pausable and has_retry_after(error):
            note_pause(error, call.throttle.pausable.name)
            call.throttle.pause(self._get_pause(error, backoff, job, zero_delays))
        declaration, self._first_declaration = self._first_declaration, None
        if declaration and not call.key.has_returned:
            undo.note_error(call.job_run, call.definition, call.derive_outer_header(), declaration, error)
        if call.key.has_returned or self._calls.stop:
            return None
        if not self._policy.allows_retry(error, job, call.outer, self._nested_errors):
            return None
        if self._calls.handlers.is_final(error, call.name):
            return None
        now = services.clock.now()
        last_retry = self._steps.history.steps.get(f"{RETRY}{call.name}:{self._attempt_number - 1}")
        period = self._policy.find_period(last_retry, now)
        if period and not period.has_room(find_requested_delay(error, job, now)):
            return None
        if call.definition.undo:  # Only the refusal of a first attempt keeps the step from being undone.
            call.key.refuse_if_withheld(f"needed another attempt of step {call.name!r}")
        delay = delay_after(error, backoff, job, now=now, zero_delays=zero_delays)
        delay = period.fit(delay) if period else delay
        until = now + delay
        with self._run.engine():
            cause = self._calls.backoffs.note_error(call.name, error)
            value: dict[str, Any] = {
                "error": store_exception(error, self._run, services),
                "until": iso(until),
                "cause": cause,
            }
            if not services.skips_backoffs and has_zero_delay(error, job, now=now):
                value[ZERO_DELAYS] = zero_delays + 1
            if period:
                value[FAILING_SINCE] = iso(period.since)
            header = call.header
            # The next attempt may be refused, so this one must not hold the position.
            if call.key.find_replaced():
                header = replace(header, position="", arguments=None)
            self._steps.record(f"{RETRY}{call.name}:{self._attempt_number}", header.wrap(value))
        worker_log.warning(
            "Step %r of job %s raised %s on attempt %s; retrying in %.1f s.",
            call.name,
            job.id,
            type(error).__name__,
            job.attempt if period else f"{job.attempt} of {job.max_attempts}",
            delay.total_seconds(),
            extra=job_log_fields(self._run.job),
        )
        self._attempt_number += 1
        call.job_run.failed_s += self._run.elapsed_s - self._attempt_started_s
        self._has_failed = self._owes_queue_units = True
        self._has_waited = False
        return until

    def _get_pause(self, error: Exception, backoff: Backoff | None, job: Job, zero_delays: int) -> timedelta:
        """Return how long a ``RetryAfter`` pauses the step's limit.

        ``backoff``, ``job`` and ``zero_delays`` describe the step's own attempts. If the job's attempts have repeated
        a zero delay more often, the job's values apply instead.
        """
        now, repeats = self._services.clock.now(), self._calls.backoffs.count_zero_delays_of_job()
        if repeats > zero_delays and has_zero_delay(error, job, now=now):
            backoff = self._run.definition.options.backoff or self._services.options.backoff
            job, zero_delays = self._run.job, repeats
        return delay_after(error, backoff, job, now=now, zero_delays=zero_delays)

    def _may_wait_in_place(self, until: datetime) -> bool:
        """Return whether to spend a backoff in place. End the run if the next attempt needs a new one."""
        if not self._policy.checks_repeatability:
            return False
        needs_reset = self._services.hooks.connections_need_reset
        is_clean = not (needs_reset and needs_reset())
        reason = self._find_reason_for_new_run(is_clean) if self._has_failed else None
        if reason:
            self._retry_in_new_run(reason, until)
        return is_clean and self._policy.is_short(until)

    def _retry_in_new_run(self, reason: str, until: datetime) -> NoReturn:
        message = "Job %s will replay its step history before it retries step %r, because %s."
        worker_log.info(
            message, self._run.job.id, self._call.name, reason, extra=job_log_fields(self._run.job)
        )
        # Other tasks or branches must not be held up, so their job resumes now and waits in its new run.
        resume_at = until if self._is_alone() else self._services.clock.now()
        self._note_wait(resume_at)
        raise self._calls.request_stop(path_checks.RetryInNewRun(resume_at))

    def _find_reason_for_new_run(self, are_connections_clean: bool) -> str | None:
        """Return why another attempt in this run might not start as the failed one did."""
        call = self._call
        if not are_connections_clean:
            return "its transaction must be rolled back or its connection is broken"
        if self._policy.may_exceed_timeout():
            return "the attempt might not fit in the rest of the job's timeout"
        own_retries = f"{RETRY}{call.name}:"
        if not all(name.startswith(own_retries) for name in self._steps.history.nested_in(call.name)):
            return "the step has made durable calls"
        ignored = [call.values.get(parameter) for parameter in call.definition.ignored]
        return argument_watch.find_reason_for_new_run(call.definition.function, call.watch, ignored)

    def _back_off(self, backoff: _BackOff | Throttled) -> Callable[[], Timer]:
        """Return the wait before the next attempt. Without other tasks, that always starts in a new run."""
        call = self._call
        self._note_wait(backoff.until)
        if self._is_alone():
            suspension = path_checks.RetryInNewRun if isinstance(backoff, Throttled) else Snooze
            self._calls.request_stop(suspension(backoff.until))
            self._calls.check_stop()
        self._calls.restart(call.name)
        self._steps.earlier_calls.postpone(call.name)
        self._steps.untrack_name(call.name)
        if isinstance(backoff, Throttled):
            return partial(LimitTimer, call.job_run, backoff.find_retry_time, backoff.until)
        return partial(Timer, call.job_run, backoff.until)

    def _note_wait(self, until: datetime) -> None:
        is_short = self._policy.is_short(until)
        self._calls.backoffs.note_wait(self._call.name, self._attempt_number - 1, until, is_short=is_short)

    def _is_alone(self) -> bool:
        """Return whether no other task or branch of the job may be running."""
        return not self._call.job_run.root.live_tasks and not in_branch.get()
