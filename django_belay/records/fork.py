"""Choose the records that a fork keeps from a job's step history."""

import re
from collections.abc import Collection, Sequence
from typing import Final

from django_belay.contract.job import Job, Step
from django_belay.contract.names import CHILDREN_SIGNAL, is_reserved
from django_belay.exceptions import InvalidInput
from django_belay.records import cleanup
from django_belay.records.compensations import is_work
from django_belay.records.final_work import advise_fork
from django_belay.records.handled_error import RETRY_HINT, find_handled_error
from django_belay.records.reserved import (
    ANSWER,
    AWAIT,
    COST,
    FAILED,
    REQUEST,
    RETRY,
    SLEEP,
    STARTED,
    Place,
    Trait,
    select,
)
from django_belay.records.shared_compensations import copy_compensations, find_split_step, list_undone_steps
from django_belay.records.step_history import described_steps, find_marked_step, read_header, without_until

_MAX_CHOICES: Final = 30


def list_points(job: Job, steps: Sequence[Step]) -> dict[str, int]:
    """Map each call that a fork can start from to the number of records that precede its first one."""
    points: dict[str, int] = {}
    for index, step in enumerate(steps):
        header = read_header(step)
        for name in (*(header.parents if header else ()), *described_steps(step)):
            if _is_call(name):
                points.setdefault(_call_name(name), index)
    for name in failed_steps(job):
        points.setdefault(name, len(steps))
    internal = {f"{AWAIT}{signal}" for signal in (CHILDREN_SIGNAL, *_approvals(steps))}
    return {name: index for name, index in points.items() if name.rpartition(":")[0] not in internal}


def get_point(record: str) -> str | None:
    """Return the call to fork from so that a record is made again, or ``None`` if a fork cannot start there."""
    name = _call_name(record)
    return name if _is_call(name) and not name.startswith(f"{AWAIT}{CHILDREN_SIGNAL}:") else None


def _is_call(name: str) -> bool:
    return not is_reserved(name) or name.startswith(select(Place.STEP, Trait.FORK_POINT))


def cut_history(
    job: Job, steps: Sequence[Step], name: str | None, *, force: bool = False
) -> tuple[str | None, list[Step]]:
    """Return the full name of the fork point and the records to keep, or raise ``InvalidInput``.

    Without ``force``, a step that has an undo is kept whole or not at all.
    """
    if name is None:
        name = None if force else _find_default_point(job, steps)
        earlier = steps if name is None else _list_earlier(steps, list_points(job, steps)[name])
        # A handler may have undone the work before the point, too.
        if name is None or any(is_work(step.name) for step in earlier):
            _check_can_continue(job, steps)
    else:
        points = list_points(job, steps)
        name = _resolve(job, points, name)
        # An enclosing step is recorded after its contents, so this drops it too.
        earlier = _list_earlier(steps, points[name])
        split = find_split_step(steps, earlier, is_running=job.state == "running")
        if split and not force and job.state != "succeeded":
            advice = advise_fork(job.id, steps, f"Fork from {split!r}.")
            raise InvalidInput(
                f"This fork would keep a part of step {split!r}, which job {job.id} undoes as a whole. {advice} "
                "If the results of its inner steps hold after its undo, pass force=True or --force."
            )
    recorded = {step.name for step in earlier}
    # An unfinished approval starts again, because its deadline and its wake-up signal were the original's.
    unfinished = {call for call in _approvals(earlier) if recorded.isdisjoint((call, FAILED + call))}
    if unfinished:
        for step in earlier:
            header = read_header(step)
            if header and unfinished.intersection(header.parents):
                recorded.difference_update(described_steps(step))
    kept = [step for step in earlier if step.name in recorded and _is_kept(step, recorded)]
    return name, copy_compensations(job.id, steps, kept, force=force)


def _find_default_point(job: Job, steps: Sequence[Step]) -> str | None:
    """Return the first step whose undo has started, or that has an undo and would be kept only in part."""
    points = list_points(job, steps)
    name = min(list_undone_steps(steps), key=lambda call: points[call], default=None)
    while job.state != "succeeded":
        end = len(steps) if name is None else points[name]
        split = find_split_step(steps, _list_earlier(steps, end), is_running=job.state == "running")
        if split is None or points[split] >= end:
            break
        name = split
    return name


def _check_can_continue(job: Job, steps: Sequence[Step]) -> None:
    """Raise ``InvalidInput`` if the job's handlers have run, so that only a person can choose the fork point."""
    recorded = {step.name for step in steps}
    if cleanup.STARTED in recorded:
        advice = advise_fork(job.id, steps, "Fork from the first step that was undone.")
        raise InvalidInput(f"Job {job.id} ran its cleanup, so it may have undone earlier steps. {advice}")
    handled = find_handled_error(job, steps)
    if handled:
        raise InvalidInput(
            f"Name the step to fork job {job.id} from, because its exception handler {handled.action}. "
            f"{handled.advise(job.id, steps)} {RETRY_HINT}"
        )
    failed = next((call for call in failed_steps(job) if FAILED + call in recorded), None)
    if failed:
        advice = advise_fork(
            job.id, steps, f"Fork from {failed!r} or from an earlier step that must run again."
        )
        raise InvalidInput(
            f"Job {job.id} continued after step {failed!r} failed, so that failure is recorded. {advice}"
        )


def _list_earlier(steps: Sequence[Step], end: int) -> list[Step]:
    """Return the records before ``end``, and those of steps that had returned by then but waited for a commit."""
    returned_at = {find_marked_step(step.name): index for index, step in enumerate(steps)}
    return [step for index, step in enumerate(steps) if min(index, returned_at.get(step.name, index)) < end]


def _is_kept(step: Step, recorded: Collection[str]) -> bool:
    if step.name.startswith(STARTED):
        # A task's marker makes other tasks wait until it starts, but a fork can schedule them differently.
        header = read_header(step)
        return header is not None and header.arguments is not None
    if step.name.startswith(AWAIT):  # A wait without an outcome starts again, with a new deadline.
        return _call_name(step.name) in recorded
    return not step.name.startswith(select(Place.STEP, Trait.NOT_FORKED))


def _approvals(steps: Sequence[Step]) -> list[str]:
    return [_call_name(step.name) for step in steps if step.name.startswith(REQUEST)]


def failed_steps(job: Job) -> list[str]:
    """Return the steps that the job's last error was raised in. They may have no records."""
    match job.errors:
        case [*_, {"steps": [*names]}] if job.state != "succeeded":
            return [name for name in names if isinstance(name, str)]
    return []


def _call_name(record: str) -> str:
    """Return the name of the call that a record belongs to."""
    if record.startswith((ANSWER, FAILED, REQUEST, STARTED)):
        return record.partition(":")[2]
    if record.startswith((RETRY, COST)):
        return record.partition(":")[2].rpartition(":")[0]
    return without_until(record)


def _resolve(job: Job, points: Collection[str], name: str) -> str:
    call = _call_name(name)
    if call in points:
        return call
    matches = [point for point in points if _is_short_for(name, point)]
    if len(matches) == 1:
        return matches[0]
    choices = [repr(point) for point in matches or points]
    if len(choices) > _MAX_CHOICES:
        choices[:-_MAX_CHOICES] = [f"{len(choices) - _MAX_CHOICES:,} earlier ones"]
    listed = ", ".join(choices) or "none"
    if matches:
        raise InvalidInput(f"Step {name!r} of job {job.id} is ambiguous. Choices: {listed}.")
    raise InvalidInput(
        f"Job {job.id} has no step {name!r}. Choices: {listed}. "
        "To continue after the last recorded step, omit the name."
    )


def _is_short_for(name: str, point: str) -> bool:
    """Return whether ``name`` is ``point`` without its prefix, its enclosing steps or any of its numbers."""
    if point.startswith(AWAIT):
        point = "#".join(point.rsplit(":", 1))
    elif point.startswith(SLEEP) and not re.search(r"#\d+$", point):
        point += "#1"
    wanted = name.split("/")
    parts = re.sub(r"^(\$\w+:)+", "", point).split("/")[-len(wanted) :]
    return len(parts) == len(wanted) and all(
        short in (part, re.sub(r"#\d+$", "", part)) for short, part in zip(wanted, parts, strict=True)
    )
