"""The records of compensations: declarations, withdrawals, and how their transactions ended.

Both kinds of record are written at once, even inside an ``atomic()`` block, because a rollback does not undo a call
to an API. A record in a block is *tentative*, and an ``ENDED`` record later gives its ``BlockResult``. If the block runs
again, the same call can write another *version* of the record, such as ``$abort:call:release()#1~2``.

The *undo* of a ``@step`` call is declared before the call runs, and is never tentative. It applies if the step has a
record, which also holds the result for it. The one write of that record therefore decides both, whatever crashes or rolls
back. An attempt with other arguments writes another version.

So does each attempt of a step with ``no_effect_on``. If it raises one of those errors, and no earlier attempt may have had
an effect, it adds a version that says ``Unfinished.IGNORE``. A crash before that write errs toward the undo.

If a deployment moves an unfinished call, the declaration under its new name replaces the old one.
"""

import re
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import count, takewhile
from typing import Final

from django_belay.contract.job import Step
from django_belay.contract.names import is_reserved
from django_belay.records.call_keys import iter_superseded
from django_belay.records.cleanup import COMPENSATING
from django_belay.records.reserved import ABORT, SPAWN, UNDO
from django_belay.records.step_history import CallName, find_marked_step, read_value

#: The step that precedes a job's first declaration.
DECLARED: Final = ABORT + "declared"
#: The key of the job's own ``freeze_on_error`` in the value of that step, for a sweeper that doesn't know its kind.
FREEZES_KEY: Final = "freeze_on_error"
#: The prefixes of the declarations, including undos, and of their withdrawals.
COMPENSATION: Final = ABORT + "call:"
WITHDRAWN: Final = ABORT + "withdrawn:"
#: The prefix of the result of a tentative record.
ENDED: Final = ABORT + "ended:"
#: The key in the value of a tentative record. It lists steps that its block had already called.
BLOCK_KEY: Final = "block"
#: The key that is true in a later version of an undo, if no attempt with other arguments may have had an effect.
SAME_KEY: Final = "same_arguments"
#: The key of the django-tenants schema in which a declaration was made. Releases before 3.0 don't store it.
SCHEMA_FIELD: Final = "schema"
_VERSION: Final = re.compile(r"~([0-9]+)$")


class BlockResult(StrEnum):
    """What became of the block that a record was written in."""

    COMMITTED = "committed"
    KEPT = "kept"  # The block rolled back or its worker died, but all of its steps are recorded.
    MIXED = "mixed"  # It rolled back some of its steps, and others survive.
    DISCARDED = "discarded"  # None of its steps survives.

    @classmethod
    def of_rollback(cls, steps: Collection[str], survivors: Collection[str]) -> BlockResult:
        if not survivors:
            return cls.DISCARDED
        return cls.KEPT if set(survivors) == set(steps) else cls.MIXED


class Unfinished(StrEnum):
    """What happens if a job is aborted, and a step with an undo has started but has no result."""

    UNDO = "undo"
    REPORT = "report"
    IGNORE = "ignore"  # It had no effect, because the step is atomic or raised an error in ``no_effect_on``.


def name_undo(call: str, undo: str) -> str:
    """Return the name of the declaration for a ``@step`` call, given the name of the step that undoes it."""
    return f"{UNDO}{call}/:{undo}()"


def find_undone_step(declaration: str) -> str | None:
    """Return the ``@step`` call that a declaration undoes, or ``None`` if ``ctx.on_abort()`` made it."""
    return declaration.removeprefix(UNDO).rpartition("/:")[0] if declaration.startswith(UNDO) else None


def get_declared_schema(declaration: Step) -> str | None:
    """Return the schema in which a compensation runs, or ``None`` for its job's."""
    schema: str | None = read_value(declaration).get(SCHEMA_FIELD)
    return schema


def has_other_arguments(declaration: Step) -> bool:
    """Return whether an attempt that may have had an effect had other arguments than this version of an undo."""
    return declaration.name != get_call(declaration.name) and not read_value(declaration).get(SAME_KEY)


def is_work(name: str) -> bool:
    """Return whether a record stands for something that a compensation may undo: a step's result or a spawn."""
    return not is_reserved(name) or name.startswith(SPAWN)


def get_ended_step(record: str) -> str:
    return ENDED + record.removeprefix(ABORT)


def get_call(record: str) -> str:
    """Return a record's name without its version."""
    return _VERSION.sub("", record)


def without_repeats(record: str) -> str:
    """Return the part of a record's name that stays the same when its transaction or its step runs again."""
    if not record.startswith(ABORT):
        return record
    is_in_step = "/" in record  # Each attempt of a step can number another declaration.
    return re.sub(r"([#~@][0-9]+)+$" if is_in_step else r"([~@][0-9]+)+$", "", record)


def iter_versions(call: str) -> Iterator[str]:
    yield call
    yield from (f"{call}~{number}" for number in count(2))


def get_withdrawal(declaration: str) -> str:
    """Return the name of a declaration's withdrawal, which has versions of its own."""
    return WITHDRAWN + _VERSION.sub(r"@\1", declaration.removeprefix(COMPENSATION))


def get_step_name(declaration: str) -> str:
    """Return the name of the step that a declaration calls."""
    return declaration.rpartition("(")[0].rpartition("/")[2].rpartition(":")[2]


def read_block_results(steps: Iterable[Step]) -> dict[str, BlockResult]:
    """Return the result of each declaration and withdrawal. A block that has not ended counts as rolled back."""
    history = list(steps)
    records = {step.name: step for step in history}
    results = {}
    for index, step in enumerate(history):
        if not step.name.startswith((COMPENSATION, WITHDRAWN)):
            continue
        value = read_value(step)
        if not (isinstance(value, dict) and BLOCK_KEY in value):
            results[step.name] = BlockResult.COMMITTED
        elif ended := records.get(get_ended_step(step.name)):
            results[step.name] = BlockResult(read_value(ended))
        else:
            # A run ends its blocks before it records a step outside them, so every later step was in this one.
            in_block = {*value[BLOCK_KEY], *_list_performed(history[index:])}
            results[step.name] = BlockResult.of_rollback(in_block, in_block & records.keys())
    return results


def _list_performed(steps: Sequence[Step]) -> Iterator[str]:
    """Yield the names of the steps that have returned, even if a rollback has removed their records."""
    for step in steps:
        if is_work(step.name):
            yield step.name
        elif name := find_marked_step(step.name):
            yield name


def list_declarations(steps: Iterable[Step]) -> dict[str, tuple[Step, bool]]:
    """Map each call, oldest first, to its latest version that was not discarded and whether that was withdrawn."""
    records = {step.name: step for step in steps}
    results = read_block_results(records.values())
    valid = [name for name, result in results.items() if result != BlockResult.DISCARDED]
    latest = {get_call(name): name for name in valid}
    calls = dict.fromkeys(get_call(name) for name in results if name.startswith(COMPENSATION))
    return {
        call: (records[latest[call]], get_withdrawal(latest[call]) in latest)
        for call in calls
        if call in latest
    }


def list_standing(steps: Iterable[Step]) -> list[Step]:
    """Return the declarations that were neither withdrawn nor discarded, newest first."""
    steps = list(steps)
    # If a deployment has renamed an undo between two attempts of its step, only the later name counts.
    latest = {find_undone_step(call) or call: entry for call, entry in list_declarations(steps).items()}
    recorded = get_recorded(steps)
    # That a call had no effect under its new name says nothing of its attempts under the old one.
    calls = {
        call for call, (step, _) in latest.items() if find_unfinished(step, recorded) != Unfinished.IGNORE
    }
    for call in iter_superseded(steps, calls, recorded):
        del latest[call]
    return [step for step, is_withdrawn in reversed(latest.values()) if not is_withdrawn]


def list_compensations(steps: Collection[Step]) -> list[Step]:
    """Return the declarations to run if the job is aborted, newest first."""
    recorded = get_recorded(steps)
    return [
        step for step in list_standing(steps) if find_unfinished(step, recorded) in (None, Unfinished.UNDO)
    ]


def list_due(steps: Collection[Step]) -> list[Step]:
    """Like ``list_compensations()``, but return none once they have started."""
    return list_compensations(steps) if all(step.name != COMPENSATING for step in steps) else []


def list_work_to_undo(steps: Collection[Step]) -> list[Step]:
    """Return the declarations that stand. A step may be unfinished, unless that is known to have had no effect."""
    recorded = get_recorded(steps)
    return [step for step in list_standing(steps) if find_unfinished(step, recorded) != Unfinished.IGNORE]


def has_work_to_undo(steps: Collection[Step]) -> bool:
    return bool(list_work_to_undo(steps))


def calls_undo(calls: Iterable[str], earlier: Collection[Step]) -> bool:
    """Return whether one of these calls is the ``undo`` of work in the ``earlier`` records, with any arguments."""
    undos = {read_value(step)["step"] for step in list_work_to_undo(earlier) if find_undone_step(step.name)}
    return any(CallName.parse(call).step in undos for call in calls if not is_reserved(call))


def get_recorded(steps: Iterable[Step]) -> dict[str, Step]:
    """Return the records from before the first compensation, which all attempts of the cleanup job agree on."""
    return {step.name: step for step in takewhile(lambda step: step.name != COMPENSATING, steps)}


def find_unfinished(declaration: Step, recorded: Container[str]) -> Unfinished | None:
    """If a declaration is the undo of a step that has no result, return what to do about that."""
    step = find_undone_step(declaration.name)
    if step is None or step in recorded:
        return None
    # It may have been erased.
    return Unfinished(read_value(declaration).get("unfinished", Unfinished.REPORT))
