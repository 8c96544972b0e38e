"""The cleanup job that runs the compensations of a job that has failed or been cancelled."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction

from django_belay._compat.lazy_imports import LAZY_IMPORT
from django_belay.contract import envelope
from django_belay.contract.job import Job, Step
from django_belay.contract.state import is_terminal
from django_belay.engine.caller import known_steps
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.caller.step_definition import CostOption
from django_belay.engine.durable.cleanup.cleanup_code import load_steps
from django_belay.engine.durable.compensations.awaited_children import end_report, stop_children
from django_belay.engine.durable.compensations.ownership import take_compensations
from django_belay.engine.durable.compensations.resolution import Mismatch, resolve
from django_belay.engine.durable.compensations.settlement import settle
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.missed_undos import report_child_work
from django_belay.engine.services import Services
from django_belay.exceptions import Cancel, ConfigurationError, Snooze
from django_belay.inputs import InputCodec
from django_belay.records.child_work import list_spawns
from django_belay.records.cleanup import COMPENSATING, RETRIED_REASON, Cancellation
from django_belay.records.compensations import get_declared_schema, get_recorded, list_due
from django_belay.records.erasure import check_input_not_erased
from django_belay.records.run_rules import read_rules
from django_belay.records.step_history import read_value
from django_belay.registry import JobDefinition
from django_belay.storage.base import NewStep, Storage


def get_definition(original: JobDefinition) -> JobDefinition:
    """Return the definition of the cleanup job that runs the compensations of a kind."""
    options = replace(original.options, retry_on=None, give_up_on=())
    return JobDefinition(
        kind=original.kind,
        function=_compensate,
        codec=InputCodec.for_function(_compensate),
        options=options,
        takes_context=False,
        uses_worker_loop=original.uses_worker_loop,
    )


def _compensate(**_input: Any) -> None:
    job_run = current_job_run.get()
    assert job_run is not None
    load_undos(job_run.services, job_run.run.definition.kind)
    with job_run.run.engine():
        job_run.steps.check_status()
        declarations, steps = job_run.steps.retry(partial(_take_over, job_run))
    job_run.follow_url_rule(read_rules(steps) or ())  # An undo sees the URLs that its step saw.
    recorded = get_recorded(steps)
    for index, declaration in enumerate(declarations):
        with ExitStack() as stack:
            services = job_run.services
            try:
                stack.enter_context(services.hooks.enter_schema(get_declared_schema(declaration)))
            except ConfigurationError:
                if index >= _count_finished(job_run):
                    raise
                services = _without_rows(services)  # The call is only replayed, so it needs no tenant.
            call = resolve(services, declaration, recorded)
            if isinstance(call, Mismatch):
                raise job_run.calls.mismatch(call.error, call.difference)
            function = partial(call.step, **call.arguments)
            if iscoroutinefunction(call.step):
                async_to_sync(_await)(function)
            else:
                function()


def _count_finished(job_run: DurableRun) -> int:
    """Return the number of compensations that have a result. They run one at a time, so these are the first."""
    history = job_run.steps.history
    calls = {header.call for header in history.calls.values() if header.parents in ((), (header.call,))}
    return len(calls & history.steps.keys())


def _without_rows(services: Services) -> Services:
    load = partial(services.hooks.load_instance, is_deleted=True)
    return replace(services, hooks=replace(services.hooks, enter_schema=nullcontext, load_instance=load))


def load_undos(services: Services, kind: str) -> None:
    """Import the undos that the code of a kind imports lazily."""
    if LAZY_IMPORT and (definition := services.registry.find(kind)):
        load_steps(definition.function)


async def _await(function: Callable[[], Any]) -> None:
    await function()


def applies(storage: Storage, abort: Cancellation, job: Job) -> bool:
    """Return whether the cleanup job of an abort will run the job's compensations, which a retry prevents."""
    is_current = job.state in ("failed", "cancelled") and Cancellation.latest(job.id, job.errors) == abort
    return is_current or storage.find_step(job.id, COMPENSATING) is not None


def _find_cost(declaration: Step) -> CostOption:
    value = read_value(declaration)
    definition = known_steps.find_definition(known_steps.find_step(value["module"], value["step"]))
    return definition.cost if definition else None


def _take_over(job_run: DurableRun) -> tuple[list[Step], Sequence[Step]]:
    """Keep the aborted job from being retried and return its compensations and records, unless it was retried."""
    own, storage, now = job_run.run.job, job_run.services.storage, job_run.services.clock.now()
    abort = Cancellation.handled_by(own.kind, own.unique_key)
    assert abort is not None
    job = storage.get_job(abort.job_id)
    check_input_not_erased(job.id, job.input)
    if not applies(storage, abort, job):
        end_report(job_run, job, storage.get_steps(job.id))
        raise Cancel(RETRIED_REASON)
    settle(job_run.services, job, now)
    steps = storage.get_steps(job.id)
    due = list_due(steps)
    if due:  # If a budget stops the first one, the job can still be retried with a higher limit.
        job_run.steps.check_cost(_find_cost(due[0]))
    if due and list_spawns(steps):
        stop_children(job_run, job, steps)
        if not applies(storage, abort, storage.get_job(job.id)):
            raise Cancel(RETRIED_REASON)
    marker = NewStep(name=COMPENSATING, value=envelope.encode(abort.number))
    written = storage.put_step(job.id, marker, now=now)
    if written.value != marker.value or written.status.state == "succeeded":
        raise Cancel(RETRIED_REASON)
    if not is_terminal(written.status.state):  # It was retried at the same moment, and stops at the marker.
        raise Snooze(now + timedelta(seconds=job_run.services.options.sweep_interval_s))
    declarations = take_compensations(storage, job.id, now)
    steps = storage.get_steps(job.id)
    report_child_work(storage, job, steps, abort, now, is_undone=bool(declarations))
    return declarations, steps
