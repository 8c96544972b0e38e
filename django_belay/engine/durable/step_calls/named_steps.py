"""Run or replay a ``ctx.step()`` call, which is matched with the step history by its name.

The result is stored under that name and without a header, as the contract requires (§8.2), so the rest has other records.
Each call of a name until one returns is a *try*. Suppose that a job polls with ``ctx.step("poll", check, order_id)``:

- ``$failed:poll`` and ``$failed:poll$try2`` have the exceptions that the job handled, which a replay raises in turn.
- ``$saved:poll$try3:1`` has the header of the try that returned, unless that had no arguments. It precedes the result,
  so a try that didn't commit leaves one too, and the last one counts.
- ``poll`` has the result.

The calls inside a try are numbered under its name, because a replay skips the earlier tries.
"""

import asyncio
import inspect
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import count, takewhile
from typing import Any, NoReturn

from django_belay.contract.job import Step
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.caller.step_definition import CostOption, check_step_name
from django_belay.engine.durable.arguments.hidden_state import list_bound
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.calls.legacy import infer_nesting
from django_belay.engine.durable.concurrency.activity import TASK_DELAY_S
from django_belay.engine.durable.concurrency.blocking import call_sync
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.exception_records import restore_exception, store_exception
from django_belay.engine.durable.history.steps import RecordedValue, StepSpec
from django_belay.engine.durable.step_calls import legacy
from django_belay.engine.durable.step_calls.admission import admit, admit_async
from django_belay.engine.durable.step_calls.argument_watch import (
    ArgumentWatch,
    compare_arguments,
    examine_arguments,
    watch_arguments,
)
from django_belay.engine.durable.tasks import find_pool_call, find_sequence, is_caller
from django_belay.exceptions import StepMismatch
from django_belay.inputs.signatures import read_signature
from django_belay.records.reserved import FAILED, SAVED
from django_belay.records.step_history import Header, name_try, read_header, read_value
from django_belay.utils.models import is_model


def _bind(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], ignored: Collection[str]
) -> dict[str, Any]:
    """Return a call's arguments by parameter, including those of a ``partial()`` and a model instance's ``self``."""
    if type(function) is partial:
        args, kwargs = (*function.args, *args), {**function.keywords, **kwargs}
        function = function.func
    values = {"self": function.__self__} if inspect.ismethod(function) and is_model(function.__self__) else {}
    if not (args or kwargs or ignored):  # Reading a signature is slow.
        return values
    try:
        signature = read_signature(function)
        parameters = set(signature.parameters)
        for parameter, value in signature.bind(*args, **kwargs).arguments.items():
            is_rest = signature.parameters[parameter].kind is inspect.Parameter.VAR_KEYWORD
            values |= value if is_rest else {parameter: value}
    except TypeError, ValueError:
        # A built-in function has no signature, or a decorator supplies arguments.
        parameters = {"args"}
        values |= {"args": tuple(args), **kwargs} if args else kwargs
    if unknown := set(ignored) - parameters - values.keys():
        raise ValueError(f"ignore_args names the unknown parameter {min(unknown)!r}.")
    return values


def _is_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


class NamedCall:
    """One ``ctx.step()`` call. The methods that run its function exist twice, for synchronous and async code."""

    def __init__(
        self,
        job_run: DurableRun,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        *,
        cost: CostOption,
        atomic: bool,
        ignore_args: Collection[str],
    ) -> None:
        check_step_name(name)
        self._job_run, self._calls, self._steps = job_run, job_run.calls, job_run.steps
        self._function, self._args, self._kwargs = function, args, kwargs
        self._ignored = {ignore_args} if isinstance(ignore_args, str) else ignore_args
        self._values = _bind(function, args, kwargs, self._ignored)
        self._name, self._cost, self._atomic = self._calls.numbering.qualify(name), cost, atomic
        self._watch: ArgumentWatch | None = None
        self._replayed: Step | None = None
        self._is_new = False

    def run(self) -> Any:
        self._begin()
        try:
            return self._job_run.run_step(self._sequence.path, self._perform)
        except Exception as error:
            self._note_failure(error)
            raise
        finally:
            self._repeat_changes()

    def _perform(self) -> Any:
        recorded = self._look_up()
        if not self._is_new:
            self._restore()
            value = self._replay(recorded)
            self._steps.charge_late(self._create_spec(), value)
            return value
        with self._enter():
            admit(self._job_run, self._function, self._cost)
            self._prepare()
            return self._steps.perform(self._create_spec(), self._call_function)

    def _call_function(self) -> Any:
        value = None
        try:
            value = self._function(*self._args, **self._kwargs)
        finally:
            self._end_function(value)
        return value

    async def run_async(self) -> Any:
        self._calls.begin_call()
        self._begin()
        try:
            return await self._job_run.coordinator.run_step(self._sequence.path, self._perform_async)
        except (Exception, asyncio.CancelledError) as error:
            self._note_failure(error)
            raise
        finally:
            self._repeat_changes()

    async def _perform_async(self) -> Any:
        job_run, steps, spec = self._job_run, self._steps, self._create_spec()
        recorded = self._look_up() if steps.is_read_only else await job_run.coordinator.call(self._look_up)
        if not self._is_new:
            self._restore()
            if self._watch:
                await self._watch.finish_restoring()
            if self._failure and "error" not in read_value(self._failure):  # Wait for the same cancellation.
                await asyncio.sleep(read_value(self._failure)["cancelled_after"] + TASK_DELAY_S)
            value = self._replay(recorded)
            if steps.is_uncharged(self._name):
                await job_run.coordinator.call(partial(steps.charge_late, spec, value))
            return value
        with self._enter():
            await admit_async(job_run, self._function, self._cost)
            self._prepare()
            if self._atomic:
                return await call_sync(lambda: self._sequence.call(steps.perform, spec, self._call_function))
            return await job_run.perform_async(spec, self._await_function)

    async def _await_function(self) -> Any:
        call, sequence = partial(self._function, *self._args, **self._kwargs), self._sequence
        value = None
        try:
            value = call() if _is_async(self._function) else await call_sync(lambda: sequence.call(call))
            with sequence.entered():
                while inspect.isawaitable(value):  # A synchronous function may also return an awaitable.
                    value = await value
        finally:
            self._end_function(value)
        return value

    def _end_function(self, value: Any) -> None:
        if self._watch:
            self._watch.after_attempt(self._header, value)
        if self._calls.unloaded:
            self._calls.check_classes(self._sequence.parents)

    def _begin(self) -> None:
        """Name the try, and examine its arguments."""
        job_run, calls, name, outer = self._job_run, self._calls, self._name, self._calls.sequence
        if not self._steps.has_history:
            calls.cleanup.begin_call()  # Otherwise engine() raises an interrupt that the caller is handling.
            with job_run.run.engine():
                _ = self._steps.history
        self._number, self._caller = self._count_try(), find_sequence(outer)
        path, records = name_try(name, self._number), self._steps.history.steps
        calls.note_call(name)
        if name in self._steps.history.handler_calls:
            calls.handlers.repeat(name, self._caller, is_atomic=self._atomic)
        calls.note_reached(path)
        sequence = calls.numbering.named.get(name)
        self._is_repeat = sequence is not None and sequence.path == path
        if sequence is None or not self._is_repeat:  # A try without a record continues to count.
            sequence = CallSequence(outer=outer, path=path, parents=(*outer.parents, path), step=outer.step)
        self._sequence = calls.numbering.named[name] = sequence
        self._steps.forget_if_rolled_back(name)
        self._failure = records.get(FAILED + path)
        self._is_new = self._failure is None and name not in records
        try:
            django = job_run.services.hooks.django_values
            fingerprints, objects = examine_arguments(job_run, self._values, self._ignored, django)
            self._watch = watch_arguments(job_run, path, self._function, objects, self._list_values())
        except Exception as error:
            job_run.run.note_engine_error(error)
            raise
        hashes = self._watch.hashes if self._watch else None
        self._header = Header(sequence.parents, arguments=fingerprints, hashes=hashes)

    def _count_try(self) -> int:
        """Return the number of this try. One whose failure is never going to be recorded doesn't count."""
        calls, history = self._calls, self._steps.history
        number = calls.numbering.failed_tries.get(self._name, 0)
        if number:
            last = FAILED + name_try(self._name, number)
            number -= not (calls.deferred.is_pending(last) or last in history.steps)
        while True:
            number += 1
            failure = FAILED + name_try(self._name, number)
            if failure not in history.steps or failure not in history.inside_finished:
                return number

    def _list_values(self) -> list[object]:
        """Return the arguments and what is bound to the function, as in ``team.save`` or a closure."""
        function = self._function
        inner = list_bound(function.func) if type(function) is partial else ()
        return [*inner, *list_bound(function), *self._args, *self._kwargs.values()]

    def _look_up(self) -> RecordedValue | None:
        """Return the result of this try, if it has one. Otherwise check that the run may continue. This blocks."""
        calls, steps, name, caller = self._calls, self._steps, self._name, self._caller
        with calls.durable(), self._job_run.run.engine():
            history = steps.history
            if self._is_new and not steps.has_run_before(name) and history.loaded and is_caller(caller):
                self._job_run.refusals.check_guards(f"called step {name!r}", caller, caller.owner, step=name)
            calls.numbering.link(name)
            if self._failure or (self._number > 1 and not self._is_new):
                history.used.update(history.nested_in(self._sequence.path))
            if self._failure:
                calls.numbering.failed_tries[name] = self._number
                return None
            if name in history.steps and not caller.is_task and is_caller(caller):
                infer_nesting(history, name)
            recorded = steps.look_up(name)
            self._is_new = recorded is None
            return recorded

    def _restore(self) -> None:
        """Compare the arguments with those of the recorded try, and restore its new model instances."""
        # Reusing a name is a divergence, whatever the arguments. An operator may have accepted it.
        saved = () if self._failure or self._is_repeat else self._list_saved()
        record = self._failure or (saved[-1] if saved else None)
        recorded = record and read_header(record)
        if not (record and recorded):
            return
        if recorded.arguments is None:
            self._watch = legacy.restore_instances(self._job_run, self._name, record, self._list_values())
            return
        named = replace(recorded, call=self._name)
        compare_arguments(self._header, named, self._watch, self._ignored, self._reject_arguments)
        if self._watch:
            self._watch.restore(recorded)
        self._replayed = record

    def _replay(self, recorded: RecordedValue | None) -> Any:
        if recorded:
            return recorded.value
        assert self._failure is not None
        fields = read_value(self._failure)
        if "error" not in fields:
            self._raise_mismatch("an earlier run cancelled it")
        services, parents = self._job_run.services, self._sequence.parents[:-1]
        raise self._calls.note_restored(restore_exception(fields["error"], services), parents)

    def _repeat_changes(self) -> None:
        record = self._replayed
        if self._watch and record and not isinstance(self._calls.stop, Exception):
            recorded = replace(read_header(record) or Header(), call=self._sequence.path)
            self._watch.replay(self._header, recorded, record.name)

    def _reject_arguments(self, problem: str, advice: str) -> NoReturn:
        advice += f"Name each ctx.step() after its data, not a counter. {path_checks.IGNORE_ARGS}"
        self._raise_mismatch(problem, advice)

    def _raise_mismatch(self, problem: str, advice: str = "") -> NoReturn:
        difference = f"called step {self._name!r}, but {problem}."
        error = StepMismatch(
            f"Job {self._job_run.run.job.id} {difference} {advice}{path_checks.GUARD_CHANGE}"
        )
        raise self._calls.request_stop(self._calls.mismatch(error, f"It {difference}"))

    def _enter(self) -> Any:
        invocation = self._function, self._args, self._kwargs, self._ignored
        return self._job_run.in_step(self._sequence, invocation)

    def _prepare(self) -> None:
        if self._watch:
            self._watch.check_unaffected()
            self._watch.before_attempt(self._header)

    def _create_spec(self) -> StepSpec:  # Storing this would create a reference cycle.
        return StepSpec(self._name, self._cost, self._atomic, self._record_header)

    def _record_header(self, value: Any) -> Any:
        """Record the header of a try that has returned, just before its result."""
        path, saved = self._sequence.path, self._list_saved()
        if (
            saved
            or self._header.arguments
            or self._header.argument_effects
            or self._header.instances is not None
        ):
            header = replace(self._header, parents=(path,))
            if self._watch:
                self._watch.make_room(header, None)
            self._steps.record_header(f"{SAVED}{path}:{len(saved) + 1}", header)
        return value

    def _list_saved(self) -> list[Step]:
        names = (f"{SAVED}{self._sequence.path}:{number}" for number in count(1))
        return list(filter(None, takewhile(bool, map(self._steps.history.steps.get, names))))

    def _note_failure(self, error: BaseException) -> None:
        """Keep a failure or a cancellation, which is recorded only if the job moves past it."""
        calls, path = self._calls, self._sequence.path
        if not self._is_new or legacy.shares_its_calls(calls.history, path, is_repeat=self._is_repeat):
            return
        if isinstance(error, Exception):
            value: dict[str, Any] = {
                "error": store_exception(error, self._job_run.run, self._job_run.services),
                **calls.handlers.describe_left(error),
            }
        else:
            value = {"cancelled_after": round(time.monotonic() - (self._job_run.started or 0), 3)}
        observer = find_pool_call(calls.root) or self._caller
        calls.deferred.add(FAILED + path, self._header, value, error, observer)
        calls.numbering.failed_tries[self._name] = self._number
