"""Enqueue a copy of a job with the first part of its step history."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from django_belay import conf
from django_belay._api import control, enqueue
from django_belay.contract import envelope
from django_belay.contract.job import Job, NewJob, RunStatus, Step
from django_belay.contract.key_order import has_two_orders
from django_belay.contract.money import Budget
from django_belay.contract.names import spawn_step
from django_belay.contract.state import is_terminal
from django_belay.contract.validation import check_budget, check_text
from django_belay.db import Insertion, storage_for_client
from django_belay.engine.durable.history.child_outcomes import encode_outcome
from django_belay.exceptions import InvalidInput
from django_belay.records import replacement
from django_belay.records.child_work import has_erased_undos, list_spawns
from django_belay.records.deadlines import get_deadline, get_duration, with_deadline
from django_belay.records.erasure import check_input_not_erased, check_result_not_erased
from django_belay.records.final_work import advise_fork, list_repeated, list_withdrawn, name_work
from django_belay.records.fork import cut_history
from django_belay.records.lines import join_line
from django_belay.records.reserved import (
    CHILD,
    CLEANUP,
    ORDER_KEY,
    ORIGIN_KEY,
    RULES,
    SHARED_KEY,
    Place,
    Trait,
    select,
)
from django_belay.records.run_rules import SORTED_KEYS, inherits_sorted_keys, join_rules, read_rules
from django_belay.records.shared_budget import get_ancestors, shares_budget
from django_belay.records.shared_compensations import find_trailing, leaves_undo, list_undone
from django_belay.records.step_history import find_foreign_step
from django_belay.storage.base import Controlled, Inserted, NewStep
from django_belay.storage.base.child_work import iter_histories
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

#: The number of calls that a refusal names.
MAX_LISTED: Final = 5


def insert_fork(
    job_id: int,
    from_step: str | None,
    budget: Budget | None,
    *,
    force: bool,
    replace: bool = False,
    confirm: bool = False,
) -> Insertion:
    """Insert a fork in the caller's transaction. See ``client.fork()``."""
    row, history = prepare_fork(job_id, from_step, budget, force=force, replace=replace)
    if not confirm and (refusal := describe_final_work(job_id, (step.name for step in history))):
        raise InvalidInput(f"{refusal} To fork the job anyway, pass confirm=True or --confirm.")
    if from_step is not None and (compensation := find_trailing([step.name for step in history])):
        logger.warning(
            "The fork of job %s shares the compensation %r, which was declared directly before %r and runs at "
            "most once. If it undoes that step, it covers only one of the step's two runs.",
            job_id,
            compensation,
            from_step,
        )
    if not replace:
        return enqueue.insert_rows([row], conf.clock().now(), history=history)
    state = control.get_row(job_id).state

    def announce(inserted: Sequence[Inserted]) -> None:
        enqueue.send_job_enqueued([row], inserted)
        if not is_terminal(state):
            result = Controlled(job_id=job_id, state="running" if state == "running" else "cancelled")
            follow_up = partial(control.follow_up, replacement.CANCEL, [result])
            control.after_commit(follow_up, description=f"replacing job {job_id}")

    return enqueue.insert_rows([row], conf.clock().now(), history=history, replaces=job_id, then=announce)


def prepare_fork(
    job_id: int, from_step: str | None, budget: Budget | None, *, force: bool, replace: bool = False
) -> tuple[NewJob, list[NewStep]]:
    """Return the row and the steps of a fork without storing them, or raise the reason to reject it."""
    if from_step is not None:
        from_step = check_text("from_step", from_step)
    if budget is not None:
        check_budget(budget)
    # Read the row last, so that it shows whether the steps had been erased or pruned.
    steps, job = control.get_steps(job_id), control.get_row(job_id)
    check_input_not_erased(job_id, job.input)
    if job.kind.startswith(CLEANUP):
        raise InvalidInput(f"Cannot fork job {job_id} because it is a cleanup job. Retry it instead.")
    if not isinstance(job.input, dict):
        raise InvalidInput(f"Cannot fork job {job_id} because its input is not a JSON object.")
    foreign = find_foreign_step(steps)
    if foreign:
        raise InvalidInput(f"Cannot fork job {job_id} because only the Elixir SDK can read {foreign.name!r}.")
    replacement.check_original(
        job_id, job.state, {step.name for step in steps}, shares=False, replaces=replace
    )
    point, kept = cut_history(job, steps, from_step, force=force)
    # The copies have no cost, because the original paid for them.
    copies = [NewStep(name=step.name, value=step.value or b"null") for step in kept]
    history = [
        *_list_waits(job, steps, kept, replace=replace),
        *_copy_rules(steps, kept),
        *_copy_child_outcomes(job_id, steps, kept),
        *copies,
    ]
    return join_line(_build_row(job, point, budget or Budget())), history


def describe_final_work(job_id: int, kept: Iterable[str]) -> str:
    """Say why a fork that keeps these records needs ``confirm``, or return an empty string if it does not."""
    steps, kept = control.get_steps(job_id), set(kept)
    spawns = [spawn for spawn in list_spawns(steps) if spawn_step(spawn.name) not in kept]
    work, erased = list(map(name_work, list_repeated(steps, kept))), None
    for pk, history in iter_histories(storage_for_client().storage, job_id, spawns):
        work += (f"{name_work(declaration)} in job {pk}" for declaration in list_withdrawn(history))
        erased = pk if has_erased_undos(history) else erased
        if len(work) > MAX_LISTED:
            break
    if work:
        listed = ", ".join(work[:MAX_LISTED]) + (" and more" if work[MAX_LISTED:] else "")
        return f"A fork of job {job_id} would repeat final work, whose undo was withdrawn: {listed}."
    if erased:
        return f"A fork of job {job_id} may repeat final work, because erasing job {erased} has hidden its undos."
    return ""


def _copy_rules(steps: Sequence[Step], kept: Sequence[Step]) -> list[NewStep]:
    """Return the record that lets a fork see what the original saw when it made the kept calls."""
    rules = None if read_rules(kept) is None else read_rules(steps)
    return [NewStep(name=RULES + join_rules(rules), value=b"null")] if rules else []


def _list_waits(job: Job, steps: Sequence[Step], kept: Sequence[Step], *, replace: bool) -> list[NewStep]:
    """Return a record for each job whose cleanup could otherwise undo the fork's new work."""
    originals = replacement.list_originals(steps)  # The job may itself be a fork that has not started.
    # Another SDK may have retried it.
    is_aborted = job.state in ("failed", "cancelled") or list_undone(steps)
    if replace or (is_aborted and leaves_undo(job.id, steps, kept)):
        originals.append(replacement.Original(job_id=job.id, is_replaced=replace, length=len(steps)))
    return [
        NewStep(name=f"{replacement.FOLLOWS}{one.job_id}", value=envelope.encode(asdict(one)))
        for one in originals
    ]


def _build_row(job: Job, point: str | None, budget: Budget) -> NewJob:
    """Return the row of an independent job, without a unique key, parent, workflow or schedule."""
    usd, tokens = _find_limits(job, budget)
    meta = job.meta if isinstance(job.meta, dict) else {}
    meta = {key: value for key, value in meta.items() if key not in select(Place.META, Trait.NOT_FORKED)}
    meta[ORIGIN_KEY] = {"job": job.id, "step": point}
    if deadline := get_deadline(job.meta):
        now = conf.clock().now()
        meta = with_deadline(meta, _restart_deadline(job, deadline, now), now)
    may_be_sorted = inherits_sorted_keys(job.meta) and has_two_orders([job.input, job.meta])
    if may_be_sorted and not storage_for_client().storage.capabilities.jsonb_order:
        meta[ORDER_KEY] = SORTED_KEYS
    has_budget = job.budget_usd_micros is not None or job.budget_tokens is not None
    was_shared = shares_budget(job) or bool(get_ancestors(job)) or not has_budget
    is_shared = was_shared if budget.include_children is None else budget.include_children
    if is_shared and (usd is not None or tokens is not None):
        meta[SHARED_KEY] = True
    return NewJob(
        kind=job.kind,
        queue=job.queue,
        input=job.input,
        meta=meta,
        priority=job.priority,
        max_attempts=job.max_attempts,
        partition_key=job.partition_key,
        budget_usd_micros=usd,
        budget_tokens=tokens,
    )


def _restart_deadline(job: Job, deadline: datetime, now: datetime) -> datetime | timedelta | None:
    """Return a fork's deadline: the same duration, a time that is still ahead, or else as long as the original had."""
    if duration := get_duration(job.meta):
        return duration
    if deadline > now:
        return deadline
    return deadline - job.inserted_at if deadline > job.inserted_at else None


def _find_limits(job: Job, budget: Budget) -> tuple[int | None, int | None]:
    """Return a fork's limits in micro-dollars and tokens. It has no ancestors, so it copies the nearest one's."""
    ids = get_ancestors(job)
    found = storage_for_client().storage.get_run_statuses(ids) if ids else {}
    holders: list[Job | RunStatus] = [job, *(found[pk] for pk in reversed(ids) if pk in found)]
    usd = [budget.usd_micros, *(one.budget_usd_micros for one in holders)]
    tokens = [budget.tokens, *(one.budget_tokens for one in holders)]
    return _first(usd), _first(tokens)


def _first(limits: Iterable[int | None]) -> int | None:
    return next((limit for limit in limits if limit is not None), None)


def _copy_child_outcomes(job_id: int, steps: Sequence[Step], kept: Sequence[Step]) -> Iterator[NewStep]:
    """Yield a record per child of the kept spawns, so that the fork still works after they are pruned."""
    inherited = {step.name: step.value for step in steps if step.name.startswith(CHILD)}
    for spawn in (step for step in kept if step.name.startswith(spawn_step(""))):
        ids = envelope.decode(spawn.value)
        outcomes = {child.job_id: child for child in storage_for_client().storage.child_outcomes(job_id, ids)}
        for child_id in ids:
            name, child = f"{CHILD}{child_id}", outcomes.get(child_id)
            value = inherited.get(name)
            if value:
                yield NewStep(name=name, value=value)
            elif child and is_terminal(child.state):
                check_result_not_erased(child_id, envelope.decode_or_opaque(child.result))
                yield NewStep(name=name, value=encode_outcome(child))
            else:
                advice = advise_fork(job_id, steps, "To run new child jobs, fork from that step.")
                raise InvalidInput(
                    f"Cannot fork job {job_id} after {spawn.name!r} because child job {child_id} "
                    f"{'has not finished' if child else 'was pruned'}. {advice}"
                )
