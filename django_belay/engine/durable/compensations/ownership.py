"""Decide which compensations an aborted job runs. See ``records.shared_compensations`` for the rule."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from itertools import chain

from django_belay.contract import envelope
from django_belay.contract.job import JSON, Step
from django_belay.exceptions import JobNotFound
from django_belay.records.compensations import list_compensations
from django_belay.records.shared_compensations import (
    OWNER,
    RELEASED,
    SHARED,
    TO_RUN,
    UNHELD,
    find_shared_id,
    identify,
    list_held,
    list_owned,
    merge_lists,
)
from django_belay.storage.base import NewStep, Storage


def take_compensations(storage: Storage, job_id: int, now: datetime) -> list[Step]:
    """Return the compensations that no other job needs or runs, newest first. Every call returns the same ones."""

    def put(pk: int, name: str, value: JSON) -> JSON:
        step = NewStep(name=name, value=envelope.encode(value))
        return envelope.decode(storage.put_step(pk, step, now=now).value)

    steps = storage.get_steps(job_id)
    if _is_decided(steps):
        return list_owned(steps)
    calls = {identify(step): step.name for step in list_compensations(steps)}

    histories = _read_histories(storage, job_id)
    lists = merge_lists(chain(*histories.values())) | {f"{RELEASED}{job_id}": set(calls)}
    for pk, history in histories.items():
        for name in sorted(lists.keys() - {step.name for step in history}):
            with suppress(JobNotFound):
                put(pk, name, sorted(lists[name]))

    # Read again after writing. Of two jobs that do this at the same time, at least one then sees the other.
    histories = _read_histories(storage, job_id)
    held = list_held(merge_lists(chain(*histories.values())))
    # Two sweepers may do this for the same job. Neither may claim what the other has left to another job.
    agreed = put(job_id, UNHELD, [identity for identity in calls if identity not in held])
    free = [identity for identity in calls if identity in agreed]
    owned = [calls[identity] for identity in free if put(min(histories), OWNER + identity, job_id) == job_id]
    put(job_id, TO_RUN, owned)
    return list_owned(storage.get_steps(job_id))


def list_possible_compensations(storage: Storage, job_id: int, steps: Sequence[Step]) -> list[Step]:
    """Return the compensations that a job could have to run, without writing anything.

    This is the result of ``take_compensations()`` if every job that shares them and has not succeeded is aborted.
    """
    if _is_decided(steps):
        return list_owned(steps)
    histories = _read_histories(storage, job_id)
    lists = merge_lists(chain(*histories.values()))
    for pk, history in histories.items():
        with suppress(JobNotFound):
            if storage.get_job(pk).state != "succeeded":
                lists.setdefault(f"{RELEASED}{pk}", set(map(identify, list_compensations(history))))
    held = list_held(lists)
    return [step for step in list_compensations(steps) if identify(step) not in held]


def _is_decided(steps: Sequence[Step]) -> bool:
    """Return whether a job's own history says which compensations it runs."""
    names = [step.name for step in steps]
    return TO_RUN in names or not any(name.startswith(SHARED) for name in names)


def _read_histories(storage: Storage, job_id: int) -> dict[int, list[Step]]:
    """Return the histories of a job and of those that it shares with, directly or not, except for pruned jobs."""
    histories: dict[int, list[Step]] = {}
    pending = [job_id]
    while pending:
        pk = pending.pop()
        if pk not in histories:
            histories[pk] = storage.get_steps(pk)
            pending += filter(None, (find_shared_id(step.name) for step in histories[pk]))
    return {pk: steps for pk, steps in histories.items() if steps}
