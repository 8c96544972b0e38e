"""Describe the work of an aborted job that its compensations may miss or get wrong."""

from collections.abc import Iterator, Sequence
from typing import Final

from django_belay.contract.job import JSON, Job, Step
from django_belay.records.cleanup import COMPENSATING
from django_belay.records.compensations import (
    COMPENSATION,
    BlockResult,
    Unfinished,
    find_undone_step,
    find_unfinished,
    get_call,
    get_recorded,
    get_step_name,
    get_withdrawal,
    has_other_arguments,
    list_declarations,
    list_standing,
    read_block_results,
)
from django_belay.records.reports import Report, decode_reports
from django_belay.records.reserved import CLEANUP
from django_belay.records.step_history import find_marked_step, read_value

#: The prefix of the reports on a job's descendants when its compensations started. The abort's number follows.
CHILD_WORK: Final = CLEANUP + "children:"


def describe_missed_undos(job: Job, steps: Sequence[Step]) -> list[Report]:
    warnings = (*_describe_undos(steps), *_describe_budget_stop(job, steps))
    reports = _read_child_work(steps)
    reports += [Report(is_warning=True, text=text) for text in warnings]
    reports += [Report(is_warning=False, text=text) for text in _describe_rollbacks(steps)]
    return list(dict.fromkeys(reports))


def _read_child_work(steps: Sequence[Step]) -> list[Report]:
    records = {step.name: step for step in steps}
    marker = records.get(COMPENSATING)
    record = marker and records.get(f"{CHILD_WORK}{read_value(marker)}")
    return decode_reports(record and read_value(record))


def _describe_undos(steps: Sequence[Step]) -> Iterator[str]:
    recorded = get_recorded(steps)
    for declaration in list_standing(steps):
        call, undo = find_undone_step(declaration.name), get_step_name(declaration.name)
        has_changed = has_other_arguments(declaration)
        if find_unfinished(declaration, recorded) == Unfinished.REPORT:
            yield (
                f"Step {call!r} failed, was interrupted or was rolled back, so its undo {undo!r} did not run. "
                "Check whether the step had an effect. To undo such calls too, set undo_unfinished=True. "
                "If an error shows that there was none, add it to no_effect_on."
            )
        elif call and has_changed and read_value(declaration).get("unfinished") != Unfinished.IGNORE:
            yield (
                f"The attempts of step {call!r} had different arguments, and its undo {undo!r} gets the last "
                "ones. Check whether an earlier attempt had an effect."
            )
    results = read_block_results(steps).items()
    withdrawals = {get_call(name): result for name, result in results if result != BlockResult.DISCARDED}
    for declaration, _ in list_declarations(steps).values():
        call = find_undone_step(declaration.name)
        if call in recorded and withdrawals.get(get_withdrawal(declaration.name)) == BlockResult.MIXED:
            yield (
                f"The undo of step {call!r} was withdrawn in a transaction that rolled back some of its steps. "
                "Check whether the work is final."
            )


def _describe_budget_stop(job: Job, steps: Sequence[Step]) -> Iterator[str]:
    """Name the step that exceeded the budget, if the job's history shows that it uses ``ctx.on_abort()``."""
    match job.errors, [step for step in steps if step.usd_micros or step.tokens]:
        case [*_, {"error": "budget_exceeded"}], [*_, last]:
            call = find_marked_step(last.name) or last.name
            undone = {find_undone_step(step.name) for step in steps if step.name.startswith(COMPENSATION)}
            has_gone_on = any(step.name.startswith(COMPENSATION) for step in steps[steps.index(last) :])
            if None in undone and call not in undone and not has_gone_on:
                yield (
                    f"Its budget stopped it after step {call!r}, so no later call of ctx.on_abort() was "
                    "reached. If the step's work must be undone, do that by hand, and give the step an undo."
                )


def _describe_rollbacks(steps: Sequence[Step]) -> Iterator[str]:
    """Describe the compensations of an aborted job that may be missing or wrong because of a rollback."""
    results, declarations = read_block_results(steps), list_declarations(steps)
    for step, is_withdrawn in declarations.values():
        if results[step.name] == BlockResult.MIXED and not is_withdrawn:
            yield (
                f"Its compensation {get_step_name(step.name)!r} was kept, although its transaction rolled back "
                "some steps. Check that it did not get the ID of a row that was never committed, and move the "
                "steps that don't write to the database out of the transaction."
            )
    declared = [_read_call(step) for step, _ in declarations.values()]
    for step in steps:
        is_discarded = step.name.startswith(COMPENSATION) and get_call(step.name) not in declarations
        if is_discarded and _read_call(step) not in declared:
            yield (
                f"Its compensation {get_step_name(step.name)!r} was discarded, because its transaction rolled "
                "back. That is right for database writes. If it undoes other work, call ctx.on_abort() outside "
                "the transaction."
            )


def _read_call(declaration: Step) -> tuple[str, JSON]:
    value = read_value(declaration)  # The sweeper must not fail on a value that it doesn't know.
    return get_step_name(declaration.name), value.get("input") if isinstance(value, dict) else None
