"""Find the call that an earlier run made next, for ``next_call_was()``.

The candidates are the step at the caller's next position, the first step of each task that the caller has yet to
create, and the child jobs and enqueues that it has not reached. The one that was recorded first is the next call. A run
only appends records, so the answer doesn't change once there is one.

Waits, sleeps and ``ctx.step()`` calls are passed over, because no order is checked between them and the other calls.
"""

import math
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import NamedTuple

from django_belay.contract.error_entry import list_entries
from django_belay.contract.job import JSON
from django_belay.engine.caller.sequences import CallSequence, get_caller
from django_belay.engine.durable.calls import earlier
from django_belay.engine.durable.calls.identities import name_child_call
from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.durable.children.child_jobs import read_ids
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.earlier_calls import (
    EarlierCall,
    EarlierCalls,
    Kind,
    find_task_paths,
    is_ahead,
)
from django_belay.engine.durable.short_calls import legacy
from django_belay.engine.durable.tasks import find_sequence, is_caller
from django_belay.exceptions import ConfigurationError
from django_belay.records.effects import read_effects
from django_belay.records.reserved import CALLED, SPAWN
from django_belay.records.step_history import CallName, join_path, read_value


class _Candidate(NamedTuple):
    order: float
    is_target: Callable[[], bool]


def was_next(job_run: DurableRun, *, step: str | None = None, kinds: Collection[str] = ()) -> bool:
    """Return whether an earlier run's next call was the step with this name, or a job with one of these kinds."""
    calls = job_run.calls
    sequence = find_sequence(calls.sequence)
    if not is_caller(sequence):
        raise ConfigurationError(
            "next_call_was() can't be called in a thread or an event loop that the job has started itself, because "
            "their calls have no position. Call it before you start them, or use a ThreadPoolExecutor."
        )
    with job_run.run.engine():
        history = calls.history
    candidates = [
        *_iter_steps(calls, sequence, step, _list_named(job_run.job.errors)),
        *(_iter_jobs(job_run, sequence, kinds) if history.loaded else ()),
    ]
    first = min((candidate.order for candidate in candidates), default=None)
    return any(candidate.order == first and candidate.is_target() for candidate in candidates)


def _list_named(errors: JSON) -> list[str]:
    """Return the steps that the job's errors name. Such a call may have no record."""
    return [str(name) for entry in list_entries(errors) for name in entry.get("steps", ())]


def _find_steps(index: EarlierCalls, position: str, named: Collection[str]) -> dict[str, float]:
    """Return the steps at a position, each with the order of its first record.

    An unanswered call has no header, so several can be known at one position. Only those with the best evidence count:
    a header, then a key or a rolled-back result, and then an undo or an error.
    """
    headers, keyed, returned = (index.at(position, kind) for kind in (Kind.STEP, Kind.KEYED, Kind.RETURNED))
    best = headers or [*returned, *(call for call in keyed if call.key.digest)]
    names = [call.name for call in best or keyed]
    if not best:
        names += [name for name in named if CallName.parse(name).position == position]
    known = [*headers, *keyed, *returned]
    return {
        name: min((call.order for call in known if call.name == name), default=math.inf) for name in names
    }


def _iter_steps(
    calls: Calls, sequence: CallSequence, step: str | None, named: Collection[str]
) -> Iterator[_Candidate]:
    history, number, index = calls.history, sequence.steps + 1, calls.steps.earlier_calls
    while (
        history.bypassed.intersection(_find_steps(index, f"{sequence.path}#{number}", named))
        - history.reusable
    ):
        number += 1
    if history.loaded and f"{sequence.path}#{number}" not in history.calls:
        # An unanswered call is still due if an added step has taken its position, even if the caller is in that step.
        for outer in earlier.iter_held_up(sequence, get_caller()):
            passed = calls.keys.find_passed(outer)
            if passed:
                is_target = passed == join_path(outer.path, f"{step}#{CallName.parse(passed).number}")
                yield _Candidate(math.inf, partial(bool, step is not None and is_target))
                return
    paths = index.task_paths | find_task_paths(CallName.parse(name).position for name in named)
    # A task inside another step is not ahead, because its path starts with that step.
    tasks = (path for path in paths if path != sequence.path and is_ahead(path, sequence))
    for path, at in (sequence.path, number), *((path, 1) for path in tasks):
        found = _find_steps(index, f"{path}#{at}", named)
        if found:
            is_target = step is not None and join_path(path, f"{step}#{at}") in found
            yield _Candidate(min(found.values()), partial(bool, is_target))


def _iter_jobs(job_run: DurableRun, sequence: CallSequence, kinds: Collection[str]) -> Iterator[_Candidate]:
    calls = job_run.calls
    child = next(earlier.iter_children(calls, sequence), None)
    if child:
        yield _Candidate(child.order, partial(_is_child_of_kind, job_run, child, kinds))
    enqueue = job_run.effects.find_next_enqueue(sequence)
    if enqueue:
        yield _Candidate(enqueue.order, partial(_is_enqueue_of_kind, job_run, enqueue, kinds))


def _is_enqueue_of_kind(job_run: DurableRun, enqueue: EarlierCall, kinds: Collection[str]) -> bool:
    effects = read_effects(job_run.steps.history.steps[enqueue.record])
    return _has_kind(
        job_run, effects.kinds.get(enqueue.name), effects.results[f"{enqueue.name}:0"][:1], kinds
    )


def _is_child_of_kind(job_run: DurableRun, child: EarlierCall, kinds: Collection[str]) -> bool:
    steps = job_run.steps.history.steps
    if child.record.startswith(CALLED):
        number = CallName.parse(child.name).number
        return child.name in (
            join_path(child.path or "", f"{name_child_call(kind)}#{number}") for kind in kinds
        )
    spawn = steps.get(SPAWN + child.name)
    return _has_kind(
        job_run, read_value(steps[child.record]).get("kind"), read_ids(spawn) if spawn else [], kinds
    )


def _has_kind(job_run: DurableRun, kind: str | None, job_ids: list[int], kinds: Collection[str]) -> bool:
    if kind is None and job_ids and kinds:
        kind = legacy.read_kind(job_run, job_ids[0])
    return kind in kinds
