"""Find the work that a job has made final by withdrawing its undo. Nothing undoes it, so a fork would do it twice."""

from collections.abc import Collection, Iterable
from itertools import dropwhile

from django_belay.contract.job import Step
from django_belay.records.compensations import (
    WITHDRAWN,
    find_undone_step,
    get_call,
    get_step_name,
    get_withdrawal,
    is_work,
    list_declarations,
)


def list_withdrawn(steps: Collection[Step]) -> list[str]:
    """Return the names of the withdrawn declarations that may stand for some work, oldest first."""
    return list_repeated(steps, ())


def list_repeated(steps: Collection[Step], kept: Iterable[str]) -> list[str]:
    """Return the withdrawn declarations whose work a fork repeats, given the names of the records that it keeps.

    A call of ``ctx.on_abort()`` belongs to no step. Its work counts as repeated if the fork drops both the declaration
    and any work from before the withdrawal.
    """
    if not any(step.name.startswith(WITHDRAWN) for step in steps):
        return []
    kept = set(map(get_call, kept))
    names = (get_call(step.name) for step in steps)
    after_dropped_work = set(dropwhile(lambda name: name in kept or not is_work(name), names))
    return [
        call
        for call, (declaration, is_withdrawn) in list_declarations(steps).items()
        if is_withdrawn
        and call not in kept
        and (find_undone_step(call) or get_withdrawal(declaration.name) in after_dropped_work)
    ]


def name_work(declaration: str) -> str:
    """Describe the work of a declaration, for an error or a log message."""
    call = find_undone_step(declaration)
    return f"step {call!r}" if call else f"the work of compensation {get_step_name(declaration)!r}"


def advise_fork(job_id: int, steps: Collection[Step], advice: str) -> str:
    """Return an error's advice to fork a job or, if that could repeat final work, a pointer to safe advice."""
    withdrawn = list_withdrawn(steps)
    if not withdrawn:
        return advice
    return (
        f"A fork could repeat {name_work(withdrawn[-1])}, whose undo was withdrawn. "
        f'For the ways to finish the job, run "belay_jobs show {job_id}".'
    )
