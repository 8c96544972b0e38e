"""Match a ``ctx.step()`` call with the step history by its name."""

from __future__ import annotations

from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.caller.step_definition import check_step_name
from django_belay.engine.durable.calls.legacy import infer_nesting
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.steps import RecordedValue
from django_belay.engine.durable.tasks import find_sequence, is_caller


def create_sequence(job_run: DurableRun, name: str) -> CallSequence:
    """Return the sequence of a ``ctx.step()`` call. A failed step that is repeated continues to count."""
    calls = job_run.calls
    check_step_name(name)
    outer, name = calls.sequence, calls.numbering.qualify(name)
    calls.handled.note_call(name)
    calls.note_reached(name)
    sequence = CallSequence(outer=outer, path=name, parents=(*outer.parents, name), step=outer.step)
    return calls.numbering.named.setdefault(name, sequence)


def look_up(job_run: DurableRun, sequence: CallSequence) -> RecordedValue | None:
    """Return the recorded value of a ``ctx.step()`` call, if any."""
    calls, steps = job_run.calls, job_run.steps
    with calls.durable(), job_run.run.engine():
        history, name, caller = steps.history, sequence.path, find_sequence(calls.sequence)
        is_new = name not in history.steps and not steps.has_run_before(name)
        if is_new and history.loaded and is_caller(caller):
            job_run.refusals.check_guards(f"called step {name!r}", caller, caller.owner, is_named=True)
        calls.numbering.link(name)
        if name in history.steps and not caller.is_task and is_caller(caller):
            infer_nesting(history, name)
        return steps.look_up(name)
