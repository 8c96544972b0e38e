"""Decide which of the calls ahead (``history.earlier_calls``) concern the caller, when other tasks may be running."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING

from django_belay._compat import event_loop
from django_belay.contract.error_entry import list_entries
from django_belay.contract.job import Job
from django_belay.contract.outcome import ACCIDENT, DIFFERENCE
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.history.earlier_calls import EarlierCall, Kind
from django_belay.records.reserved import FAILED
from django_belay.records.step_history import read_value

if TYPE_CHECKING:
    from django_belay.engine.durable.calls.matching import Calls


def iter_children(calls: Calls, sequence: CallSequence) -> Iterator[EarlierCall]:
    """Yield the child jobs that a sequence has yet to start, itself or in a new task."""
    for child in calls.steps.earlier_calls.ahead(Kind.CHILD, sequence=sequence):
        is_due = child.parents == sequence.parents and child.record not in calls.history.bypassed
        if is_due and (child.path is not None or is_alone(calls)):
            yield child


def note_settled(calls: Calls, job: Job) -> dict[str, str]:
    """Return the field of a new child job's record that says that every call before it has finished.

    A ``ctx.step()`` or a call in a thread pool leaves no record until then, so a later run may make it again.
    """
    if calls.pool_calls:
        return {}
    for name, sequence in list(calls.numbering.named.items()):
        has_outcome = name in calls.history.steps or FAILED + sequence.path in calls.history.steps
        if not (has_outcome or sequence.path in calls.sequence.parents):
            return {}
    return {"settled": _identify_failure(job)}


def is_settled(calls: Calls, child: EarlierCall, job: Job) -> bool:
    """Return whether unchanged code has no new call to make before a child job. A retry may have one."""
    record = calls.history.steps[child.record]
    is_retried = calls.steps.earlier_calls.has_ended(child)
    return not is_retried and read_value(record).get("settled") == _identify_failure(job)


def _identify_failure(job: Job) -> str:
    """Identify a job's latest error, other than a mismatch."""
    entries = list_entries(job.errors)
    failures = [entry.get("at") for entry in entries if DIFFERENCE not in entry or ACCIDENT in entry]
    return fingerprint([len(failures), failures[-1:]])[:8]


def is_alone(calls: Calls) -> bool:
    """Return whether no other task, branch or pool thread of the run can make a call."""
    return not (path_checks.is_concurrent(calls) or calls.pool_calls)


def iter_held_up(sequence: CallSequence, runner: object) -> Iterator[CallSequence]:
    """Yield a sequence and those around it, as long as they can't continue before a call in ``runner`` has ended.

    An earlier run of the same code can't have made a later call in one of them. The walk ends at a pool thread, whose
    submitter may continue, and at a ``ctx.step()``, which has no position.
    """
    for outer in sequence.chain():
        owner = outer.owner
        if not _waits_for(owner, runner):
            return
        yield outer
        if outer.header is None or (outer.is_task and not isinstance(owner, asyncio.Task)):
            return
        runner = owner


def _waits_for(owner: object, runner: object) -> bool:
    # A thread runs only calls that are waited for.
    if runner is owner or not isinstance(runner, asyncio.Task):
        return True
    return isinstance(owner, asyncio.Task) and event_loop.is_awaiting(owner, runner)
