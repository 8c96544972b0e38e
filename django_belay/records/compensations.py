"""The records of ``ctx.on_abort()``: declarations, withdrawals, and how their transactions ended.

Both kinds of record are written at once, even inside an ``atomic()`` block, because a rollback does not undo a call
to an API. A record in a block is *tentative*, and an ``ENDED`` record later gives its ``BlockResult``. If the block runs
again, the same call can write another *version* of the record, such as ``$abort:call:release()#1~2``.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import count
from typing import Final

from django_belay.contract.job import JSON, Step
from django_belay.contract.names import is_reserved
from django_belay.records.reserved import ABORT, SPAWN
from django_belay.records.step_history import find_marked_step, read_value

#: The step that precedes a job's first declaration.
DECLARED: Final = ABORT + "declared"
#: The prefixes of the calls that ``ctx.on_abort()`` has stored, and of their withdrawals.
COMPENSATION: Final = ABORT + "call:"
WITHDRAWN: Final = ABORT + "withdrawn:"
#: The prefix of the result of a tentative record.
ENDED: Final = ABORT + "ended:"
#: The key in the value of a tentative record. It lists steps that its block had already called.
BLOCK_KEY: Final = "block"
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


def list_compensations(steps: Iterable[Step]) -> list[Step]:
    """Return the declarations that were neither withdrawn nor discarded, newest first."""
    declarations = reversed(list_declarations(steps).values())
    return [step for step, is_withdrawn in declarations if not is_withdrawn]


def describe_rollbacks(steps: Sequence[Step]) -> Iterator[str]:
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
