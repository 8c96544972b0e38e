"""Decide whether a job may run its failed work again, although it has made other calls since the failure.

It may if those calls are waits, or steps without an undo or an idempotency key, such as the release of a lock. Any other
call may have paid or refunded because of the failure. A call that another task had already started is not a later call.

The finished steps of the error's handler are named to the person who resumes the job. Their keys therefore don't
count, unless the job has withdrawn an undo and so stated that it undid that work itself.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import dropwhile

from django_belay.contract.job import Step
from django_belay.engine.durable.history.index import History
from django_belay.records.call_keys import find_key_records
from django_belay.records.compensations import COMPENSATION, WITHDRAWN, find_undone_step
from django_belay.records.reserved import EFFECTS, FAILED, SPAWN
from django_belay.records.step_history import Header, read_header, read_value, split_position


def list_later(history: History, failures: Collection[str], handler_calls: Iterable[str] = ()) -> list[Step]:
    """Return the records from the first of ``failures`` onward, and the records of ``handler_calls``."""
    steps = dict(history.steps)
    names = set(dropwhile(lambda name: name not in failures, steps))
    # A call that runs again after an earlier accident was made before these failures, or beside them.
    names -= _list_records(history, [name.removeprefix(FAILED) for name in history.stored_names])
    names |= _list_records(history, handler_calls)
    return [step for name, step in steps.items() if name in names or name in failures]


def _list_records(history: History, calls: Iterable[str]) -> set[str]:
    """Return the names of the results, inner records, keys and undos of these calls."""
    own = {name for call in calls for name in (call, *history.nested_in(call))}
    steps = list(history.steps.values()) if own else []
    keys = (name for name, key in find_key_records(steps).items() if key.call in own)
    return {*own, *keys, *(step.name for step in steps if find_undone_step(step.name) in own)}


def list_cancellations(history: History, failures: Collection[str]) -> list[str]:
    """Return the records of the calls that were cancelled after the first of ``failures``, as by a task group."""
    later = dropwhile(lambda step: step.name not in failures, list(history.steps.values()))
    return [step.name for step in later if step.name.startswith(FAILED) and "error" not in read_value(step)]


def need_review(history: History, later: Collection[Step], named: Collection[str] = ()) -> bool:
    """Return whether the records that followed an accident make it unsafe to run the failed work again."""
    if named and any(step.name.startswith(WITHDRAWN) for step in later):
        return True
    known = _list_records(history, [call for call in named if call in history.steps])
    unknown = [step for step in later if step.name not in known]
    return any(map(_starts_work, later)) or _have_key(history, unknown) or _have_successive_failures(later)


def _starts_work(step: Step) -> bool:
    """Return whether a record is a child job, a compensation, or an enqueue, signal or message."""
    if step.name.startswith(EFFECTS):
        _path, sends = (read_value(step) or {}).get("sends") or ("", {})
        return bool(sends)
    return step.name.startswith((SPAWN, COMPENSATION))


def _have_key(history: History, later: Collection[Step]) -> bool:
    """Return whether a later call may have read its idempotency key, whether or not it has a result."""
    first_records: dict[str, str] = {}
    for name, key in find_key_records(list(history.steps.values())).items():
        first_records.setdefault(key.call, name)
    names = {step.name for step in later}
    for call, name in first_records.items():
        if name in names and _read_header(history.steps.get(call)).has_read_key is not False:
            return True
    # A call in a transaction can have a key without its record.
    headers = map(_read_header, later)
    return any(header.has_read_key and header.call not in first_records for header in headers)


def _have_successive_failures(later: Iterable[Step]) -> bool:
    """Return whether calls have failed one after another. If the first succeeded, the rest could change position."""
    first_calls: dict[str, int] = {}  # The first call of each sequence's failed batch.
    for header in (_read_header(step) for step in later if step.name.startswith(FAILED)):
        if header.position:
            path, number = split_position(header.position)
            batch = header.batch or number
            if first_calls.setdefault(path, batch) != batch:
                return True
    return False


def _read_header(step: Step | None) -> Header:
    return (read_header(step) if step else None) or Header()
