"""The records that let a job and its forks share compensations.

A fork relies on the work that it keeps, and so does its original. The compensations of that work therefore belong to
whichever of them is aborted last. If one of them succeeds, they never run.

- A fork and its original each get a ``SHARED`` record, which names the other job and the compensations.
- The cleanup of an aborted job writes a ``RELEASED`` record in the history of every job that it shares with. It also copies
  the other such records there, because the aborted job may be pruned first.
- A compensation may run once all of its jobs have released it. If two do so at the same time, the first to write its
  ``OWNER`` record, in the oldest job's history, runs it.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Final

from django_belay.contract import envelope
from django_belay.contract.job import Step
from django_belay.exceptions import InvalidInput
from django_belay.records.cleanup import COMPENSATING
from django_belay.records.compensations import (
    BLOCK_KEY,
    COMPENSATION,
    DECLARED,
    find_undone_step,
    get_call,
    get_step_name,
    get_withdrawal,
    is_work,
    list_compensations,
    list_declarations,
    list_standing,
)
from django_belay.records.final_work import advise_fork
from django_belay.records.reserved import ABORT, AWAIT, FAILED, SHARING
from django_belay.records.step_history import Header, described_steps, read_header, read_value

#: The prefixes of the records that list compensations. Each ends with the ID of the job that has or had them.
SHARED: Final = SHARING + "job:"
RELEASED: Final = SHARING + "released:"
#: The step that lists the compensations that an aborted job may claim, because all of their jobs had released them.
UNHELD: Final = SHARING + "unheld"
#: The prefix of the ID of the job that runs a compensation.
OWNER: Final = SHARING + "owner:"
#: The step that lists the declarations that an aborted job's own cleanup runs, if it has shared any.
TO_RUN: Final = SHARING + "to_run"


def identify(declaration: Step) -> str:
    """Return a name that is the same for a declaration and its copies in forks."""
    declared_by = read_value(declaration).get("job", declaration.job_id)
    return f"{declared_by}:{get_call(declaration.name).removeprefix(COMPENSATION)}"


def find_shared_id(name: str) -> int | None:
    """Return the job that a ``SHARED`` record names, or ``None`` for any other record."""
    return int(name.removeprefix(SHARED)) if name.startswith(SHARED) else None


def merge_lists(steps: Iterable[Step]) -> dict[str, set[str]]:
    """Return the compensations in the ``SHARED`` and ``RELEASED`` records of several histories, by record name."""
    lists: dict[str, set[str]] = {}
    for step in steps:
        if not step.name.startswith((SHARED, RELEASED)):
            continue
        value = read_value(step)
        if isinstance(value, list):  # Otherwise it has been erased.
            lists.setdefault(step.name, set()).update(value)
    return lists


def list_held(lists: dict[str, set[str]]) -> set[str]:
    """Return the compensations that at least one job has not released."""
    held: set[str] = set()
    for name, compensations in lists.items():
        job_id = find_shared_id(name)
        if job_id:
            held |= compensations - lists.get(f"{RELEASED}{job_id}", set())
    return held


def find_holders(job_id: int, steps: Sequence[Step]) -> dict[str, int]:
    """Map each of a job's compensations that cannot run, because another job has not released it, to that job."""
    lists = merge_lists(steps)
    holders: dict[str, int] = {}
    for name, shared in lists.items():
        other = find_shared_id(name)
        if other and other != job_id:
            held = shared - lists.get(f"{RELEASED}{other}", set())
            holders |= {one.name: other for one in list_compensations(steps) if identify(one) in held}
    return holders


def list_owned(steps: Sequence[Step]) -> list[Step]:
    """Like ``list_compensations()``, but omit those that the job's cleanup has left to another job."""
    owned = next((read_value(step) for step in steps if step.name == TO_RUN), None)
    return [step for step in list_compensations(steps) if owned is None or step.name in owned]


def list_undone(steps: Sequence[Step]) -> list[Step]:
    """Return the job's compensations if its cleanup has started, because it or another job may have run each."""
    return list_compensations(steps) if any(step.name == COMPENSATING for step in steps) else []


def list_undone_steps(steps: Sequence[Step]) -> list[str]:
    """Return the ``@step`` calls that a fork must make again, because their undos have started."""
    if not any(step.name == COMPENSATING for step in steps):
        return []
    declarations = _match_declarations(steps, steps).values()
    calls = (find_undone_step(step.name) for step, is_withdrawn in declarations if not is_withdrawn)
    return list(filter(None, calls))


def find_split_step(steps: Sequence[Step], kept: Sequence[Step], *, is_running: bool) -> str | None:
    """Return a step whose undo applies, or is about to, and of which a fork would keep only some inner steps."""
    declarations = list_standing(steps) if is_running else list_compensations(steps)
    repeated = {find_undone_step(one.name) for one in declarations} - {
        one.name.removeprefix(FAILED) for one in kept
    }
    return next(
        (call for step in kept if is_work(step.name) for call in _get_parents(step) if call in repeated), None
    )


def list_heirs(steps: Sequence[Step], kept: Collection[Step]) -> list[int]:
    """Return the jobs that may run an undo of an aborted job that its fork, whose history is ``kept``, lacks."""
    left = {identify(one) for one in list_compensations(steps) if find_undone_step(one.name)}
    left -= {identify(one) for one in list_compensations(kept)}
    ids = (find_shared_id(name) for name, shared in merge_lists(steps).items() if shared & left)
    return list(filter(None, ids))


def leaves_undo(job_id: int, steps: Sequence[Step], kept: Sequence[Step]) -> bool:
    """Return whether a job has an undo that it doesn't share with a fork whose history is ``kept``."""
    shared = merge_lists(kept).get(f"{SHARED}{job_id}", set())
    return any(
        find_undone_step(one.name) and identify(one) not in shared for one in list_compensations(steps)
    )


def undone_error(job_id: int, names: Iterable[str] = (), steps: Sequence[Step] = ()) -> InvalidInput:
    listed = ", ".join(repr(name) for name in dict.fromkeys(map(get_step_name, names)))
    advice = advise_fork(job_id, steps, "Fork from an earlier step or wait, such as the first.")
    return InvalidInput(
        f"This fork could reuse work that was undone: job {job_id} was aborted, and its compensations"
        f"{f' ({listed})' if listed else ''} have started or have passed to a job that shares them. {advice} "
        "If the results that the fork keeps still hold, pass force=True or --force. "
        "The fork then never runs these compensations, even for a step that it runs again."
    )


def copy_compensations(
    job_id: int, steps: Sequence[Step], kept: Sequence[Step], *, force: bool
) -> list[Step]:
    """Return the records that a fork keeps, with one plain declaration for each compensation.

    Raises:
        InvalidInput: The fork would keep a compensation that has started, and ``force`` is false.
    """
    declarations = _match_declarations(steps, kept)
    inherited = {declaration.name for declaration, _ in declarations.values()}
    undone = inherited & {step.name for step in list_undone(steps)}
    # A signal's payload or a caught failure can also stand for something to undo, such as a payment.
    keeps_outcome = any(is_work(step.name) or step.name.startswith((AWAIT, FAILED)) for step in kept)
    has_work = any(is_work(step.name) for step in steps)
    if not keeps_outcome and (has_work or undone):  # The fork starts afresh and declares its own.
        return [step for step in kept if not step.name.startswith(ABORT)]
    if undone and not force:
        raise undone_error(job_id, sorted(undone), steps)
    shared: list[str] = []
    copies: list[Step] = []
    for step in kept:
        if step.name == DECLARED or not step.name.startswith(ABORT):
            copies.append(step)
        elif step.name in declarations:
            declaration, is_withdrawn = declarations[step.name]
            is_spent = is_withdrawn or declaration.name in undone
            copies += _copy_declaration(declaration, is_spent=is_spent)
            if not is_spent:
                shared.append(identify(declaration))
    if shared:
        copies.append(replace(kept[0], name=f"{SHARED}{job_id}", value=envelope.encode(shared)))
    return copies


def find_trailing(names: Sequence[str]) -> str | None:
    """Return the step of a compensation in a fork's history that no kept work follows, unless it is withdrawn."""
    for name in takewhile(lambda name: not is_work(name), reversed(names)):
        if name.startswith(COMPENSATION) and not find_undone_step(name) and get_withdrawal(name) not in names:
            return get_step_name(name)
    return None


def _match_declarations(steps: Sequence[Step], kept: Sequence[Step]) -> dict[str, tuple[Step, bool]]:
    """Map the records in ``kept`` that the fork inherits to their entries in ``list_declarations()``."""
    outcomes = {step.name.removeprefix(FAILED) for step in kept}
    # The steps that the fork does not run again from their start.
    reused = set(outcomes)
    for step in kept:
        if any(is_work(name) and name in reused for name in described_steps(step)):
            reused.update(_get_parents(step))
    declarations, matches = list_declarations(steps), {}
    to_run = {step.name for step in list_compensations(steps)}
    for step in kept:
        call = get_call(step.name)
        if call not in declarations or not reused.issuperset(_get_parents(step)[-1:]):
            continue  # A step that starts again does new work, and declares its own compensation.
        latest, is_withdrawn = declarations[call]
        undone = find_undone_step(call)
        if undone and not (undone in outcomes and (is_withdrawn or latest.name in to_run)):
            continue
        # A version from a rolled-back try stands for the latest, unless the fork runs that try's steps again.
        if step.name == latest.name or reused.issuperset(read_value(step).get(BLOCK_KEY, ())):
            matches[step.name] = declarations.pop(call)
    return matches


def _get_parents(step: Step) -> tuple[str, ...]:
    return (read_header(step) or Header()).parents


def _copy_declaration(declaration: Step, *, is_spent: bool) -> Iterator[Step]:
    name, header = get_call(declaration.name), read_header(declaration) or Header()
    value = {"job": declaration.job_id, **read_value(declaration)}
    value.pop(BLOCK_KEY, None)
    yield replace(declaration, name=name, value=envelope.encode(header.wrap(value)))
    if is_spent:
        yield replace(declaration, name=get_withdrawal(name), value=envelope.encode(header.wrap(None)))
