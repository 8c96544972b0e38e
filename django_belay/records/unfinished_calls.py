"""Find the calls of steps that started but have no result."""

from collections.abc import Iterator, Sequence

from django_belay.contract.job import JSON, Step
from django_belay.records.call_keys import find_key_records, iter_superseded
from django_belay.records.compensations import (
    Unfinished,
    find_undone_step,
    find_unfinished,
    list_declarations,
)
from django_belay.records.reserved import FAILED, RETRY
from django_belay.records.step_history import Header, read_header, without_try


def list_unanswered(errors: JSON, steps: Sequence[Step]) -> dict[str, tuple[str, ...]]:
    """Map each call that may have had an effect without a result to the steps around it.

    Such a call is known from its undo, its idempotency key, a recorded failure or the job's ``errors``. One that a
    deployment has moved counts only under its new name.
    """
    recorded = {step.name for step in steps}
    calls: dict[str, tuple[str, ...]] = {}
    harmless: dict[str, bool] = {}
    for declaration, _ in list_declarations(steps).values():
        if call := find_undone_step(declaration.name):
            calls[call] = (read_header(declaration) or Header()).parents
            harmless[call] = find_unfinished(declaration, recorded) == Unfinished.IGNORE
    keys = find_key_records(steps)
    for step in steps:
        if step.name in keys:
            calls.setdefault(keys[step.name].call, (read_header(step) or Header()).parents)
    for *parents, call in _list_failures(errors, steps):
        calls.setdefault(call, tuple(parents))
    calls = {call: parents for call, parents in calls.items() if not harmless.get(call)}
    answered = recorded.union(iter_superseded(steps, calls, recorded))
    return {call: parents for call, parents in calls.items() if without_try(call) not in answered}


def _list_failures(errors: JSON, steps: Sequence[Step]) -> Iterator[Sequence[str]]:
    """Yield the names of the steps that each error was raised in, outermost first."""
    for step in steps:
        header = read_header(step) if step.name.startswith((FAILED, RETRY)) else None
        if header and header.parents:
            yield header.parents
    for entry in errors if isinstance(errors, list) else ():
        match entry:
            case {"steps": [_, *_] as names}:
                yield list(map(str, names))
