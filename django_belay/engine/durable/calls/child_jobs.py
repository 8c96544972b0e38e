"""Spawn child jobs (§8.4).

A spawn is recorded as a step whose value lists the child ids. Each child also has a unique key derived from
the spawn, so a crash between inserting the children and recording the step creates no duplicates.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from django_belay.contract import envelope, names
from django_belay.contract.job import NewJob, Step
from django_belay.engine.durable.attempt import Attempt
from django_belay.engine.durable.history.steps import check_step_name, foreign_step_error
from django_belay.engine.rows import ChildJob, ChildRowBuilder, wrap_insert
from django_belay.engine.telemetry import call_hook, format_count, job_log_fields, worker_log
from django_belay.exceptions import (
    ChildrenGone,
    Conflict,
    InvalidInput,
    JobNotFound,
    LeaseLost,
    Snooze,
    SpawnChanged,
)
from django_belay.records.reserved import SPAWN
from django_belay.records.shared_budget import get_child_meta
from django_belay.storage.base import Inserted

#: Rows per insert. The first child jobs can run while later ones are still being inserted.
INSERT_BATCH = 1_000
#: The child ids of a spawn must fit in one step value of at most 1 MiB.
MAX_CHILDREN = 50_000


class ChildJobs:
    """The child jobs that one run spawns."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt, self._run, self._services = attempt, attempt.run, attempt.services
        self._steps, self._calls, self._parent_id = attempt.steps, attempt.calls, attempt.job.id

    def spawn(self, name: str, job: ChildJob, inputs: Iterable[Mapping[str, Any]]) -> list[int]:
        """Insert the child jobs unless the spawn is already recorded, and return their ids in order."""
        check_step_name(name)
        input_list = list(inputs)
        with self._calls.durable(), self._run.engine():
            name = self._calls.qualify(name)
            step_name = names.spawn_step(name)
            self._calls.link(step_name)
            self._steps.track_name(step_name)
            if self._steps.find(step_name) is None:
                self._steps.check_boundary()
                self._calls.check_cancel()
                # An outage may end in a failover that loses the children, so a retry starts with the insert.
                self._steps.retry(
                    lambda: self._steps.record_once(step_name, self._insert(name, job, input_list))
                )
            ids = read_ids(self._steps.history.steps[step_name])
            # A failover can lose the children of an earlier spawn and give their IDs to this one's.
            if lost := [n for n in ids if self._calls.spawn_of_child.setdefault(n, name) != name]:
                self.raise_gone(lost)
            if len(ids) != len(input_list):
                self._warn_inputs_changed(name, len(ids), len(input_list))
            return ids

    def _insert(self, name: str, job: ChildJob, inputs: Sequence[Mapping[str, Any]]) -> list[int]:
        if len(inputs) > MAX_CHILDREN:
            raise InvalidInput(
                f"got {len(inputs):,} inputs, but the limit is {MAX_CHILDREN:,}; "
                "split them across spawns with different names",
                path=f"spawn {name!r}",
            )
        rows = self._build_rows(name, job, inputs)
        inserted: list[Inserted] = []
        started_at = self._services.clock.now()
        for start in range(0, len(rows), INSERT_BATCH):
            inserted += self._steps.retry(partial(self._insert_chunk, rows[start : start + INSERT_BATCH]))
        # One statement that added every row is not a partial insert, and no earlier run can have added more.
        is_whole = 0 < len(rows) <= INSERT_BATCH and not any(child.duplicate for child in inserted)
        if is_whole and self._run.is_first:
            self._attempt.spawned_at = started_at
            return [child.job_id for child in inserted]
        return self._find_child_ids(name, len(rows))

    def _build_rows(self, name: str, job: ChildJob, inputs: Sequence[Mapping[str, Any]]) -> list[NewJob]:
        """Build all rows up front, so that an invalid input prevents every insert."""
        services, parent_id = self._services, self._parent_id
        builder = ChildRowBuilder(job, services.registry, services.options, now=services.clock.now())
        rows = [
            builder.make(
                arguments,
                path=f"inputs[{index}]",
                parent_id=parent_id,
                unique_key=names.spawn_key(parent_id, name, index),
                unique_mode="always",
            )
            for index, arguments in enumerate(inputs)
        ]
        if rows and (inherited := get_child_meta(self._run.job)):
            meta = {**rows[0].meta, **inherited}  # The rows of a spawn share one dictionary.
            return [replace(row, meta=meta) for row in rows]
        return rows

    def _insert_chunk(self, rows: Sequence[NewJob]) -> Sequence[Inserted]:
        services = self._services
        with wrap_insert(rows, services.options.meta_sources) as pending, services.gate:
            try:
                pending.inserted = services.storage.insert_jobs(pending.jobs, now=services.clock.now())
            except JobNotFound:
                raise LeaseLost from None
        call_hook(services.hooks.jobs_enqueued, rows, pending.inserted)
        return pending.inserted

    def _find_child_ids(self, name: str, count: int) -> list[int]:
        """Look up the child ids by unique key, and check that no earlier attempt spawned more children."""
        parent_id = self._parent_id
        keys = [names.spawn_key(parent_id, name, index) for index in range(count + 1)]
        ids_by_key = self._steps.retry(lambda: self._services.storage.find_spawned(parent_id, keys))
        if keys.pop() in ids_by_key:
            raise SpawnChanged(
                f"Job {parent_id} passed {format_count(count, 'input')} to spawn {name!r}, but an earlier "
                "attempt passed more. Compute the inputs in a step so that every attempt uses the same ones."
            )
        missing = [key for key in keys if key not in ids_by_key]
        if missing:
            self._steps.check_status()  # This job may have been lost together with its children.
            raise Conflict(
                f"Spawn {name!r} of job {parent_id} is missing {format_count(len(missing), 'child job')} "
                f"after the insert. Another job may hold the unique key {missing[0]!r}."
            )
        return [ids_by_key[key] for key in keys]

    def _warn_inputs_changed(self, name: str, child_count: int, input_count: int) -> None:
        worker_log.warning(
            "Job %s passed %s to spawn %r, which already created %s; ignoring the new inputs.",
            self._run.job.id,
            format_count(input_count, "input"),
            name,
            format_count(child_count, "child job"),
            extra=job_log_fields(self._run.job),
        )

    def raise_gone(self, ids: list[int]) -> NoReturn:
        """Raise ``ChildrenGone``, or restart the run if a failover lost a spawn that it remembers."""
        self._steps.check_status()
        job_id = self._run.job.id
        stored = {step.name for step in self._steps.retry(lambda: self._services.storage.get_steps(job_id))}
        if self._parent_id == job_id and not stored.issuperset(map(names.spawn_step, self.list_spawns())):
            raise Snooze(self._services.clock.now())
        raise ChildrenGone(job_id, ids)

    def list_spawns(self) -> set[str]:
        """Return the names of all recorded spawns."""
        return {step.removeprefix(SPAWN) for step in self._steps.names() if step.startswith(SPAWN)}


def read_ids(step: Step) -> list[int]:
    value = envelope.decode(step.value)
    if not isinstance(value, list) or not all(type(job_id) is int for job_id in value):
        raise foreign_step_error(step)
    return value
