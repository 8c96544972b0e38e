"""Number the calls of a job whose failed call a person has run again.

The calls that followed its error keep their numbers, so that new calls get other names and idempotency keys. An equal call
replays one, so a second failure does not repeat a refund. Under an old marker without ``reopened``, only a handler's call does.
"""

import sys
from collections.abc import Mapping

from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.history.index import History
from django_belay.records.step_history import join_path


def number_step(history: History, sequence: CallSequence, name: str, arguments: Mapping[str, str]) -> int:
    """Count a ``@step`` call and return its number."""
    if not history.bypassed:
        sequence.steps += 1
        return sequence.steps

    def is_same(number: int) -> bool:
        recorded = history.calls[f"{sequence.path}#{number}"]
        return (
            recorded.call == join_path(sequence.path, f"{name}#{number}") and recorded.arguments == arguments
        )

    def is_passed_over(number: int) -> bool:
        recorded = history.calls.get(f"{sequence.path}#{number}")
        if recorded is None or recorded.call not in history.bypassed:
            return False
        return recorded.call not in history.reusable or not is_same(number)

    while is_passed_over(sequence.steps + 1):
        sequence.steps += 1
        sequence.bypassed += (sequence.steps,)
    for number in sequence.bypassed:
        may_replay = sys.exception() or history.calls[f"{sequence.path}#{number}"].call in history.reusable
        if may_replay and is_same(number):
            sequence.bypassed = tuple(other for other in sequence.bypassed if other != number)
            return number
    sequence.steps += 1
    return sequence.steps


def bypasses_spawn(history: History, spawn: str, *, is_same: bool) -> bool:
    """Return whether a ``ctx.call()`` must take the next number, because a handler recorded this one."""
    return spawn in history.bypassed and spawn not in history.reusable and not (is_same and sys.exception())
