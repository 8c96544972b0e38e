"""Spawn child jobs and wait for them without holding a thread (§8.4).

A spawn is recorded as a step whose value lists the child ids. Each child also has a unique key derived from
the spawn, so a crash between inserting the children and recording the step creates no duplicates.
"""

from __future__ import annotations

import base64
import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, NoReturn

from django_belay.contract import envelope, names
from django_belay.contract.erasure import check_result_not_erased
from django_belay.contract.error_entry import job_error
from django_belay.contract.job import JSON, NewJob, Step
from django_belay.contract.shared_budget import get_child_meta
from django_belay.contract.state import is_terminal
from django_belay.contract.step_history import CHILD, join_path
from django_belay.contract.wait_record import wait_record
from django_belay.engine.context.calls import Calls
from django_belay.engine.context.history import CHILDREN_WAIT
from django_belay.engine.context.steps import Steps, foreign_step_error
from django_belay.engine.rows import ChildJob, ChildRowBuilder, wrap_insert
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import call_hook, format_count, job_log_fields, worker_log
from django_belay.exceptions import (
    ChildrenFailed,
    ChildrenGone,
    Conflict,
    InvalidInput,
    JobError,
    JobNotFound,
    LeaseLost,
    Park,
    Snooze,
    SpawnChanged,
)
from django_belay.storage.base import ChildOutcome

#: Rows per insert. The first child jobs can run while later ones are still being inserted.
INSERT_BATCH = 1_000
#: The child ids of a spawn must fit in one step value of at most 1 MiB.
MAX_CHILDREN = 50_000

_SPAWN_PREFIX = names.spawn_step("")


class ChildJobs:
    """The child jobs that one run spawns and waits for."""

    def __init__(self, run: Run, services: Services, steps: Steps, calls: Calls) -> None:
        self._run = run
        self._services = services
        self._steps = steps
        self._calls = calls

    def spawn(self, name: str, job: ChildJob, inputs: Iterable[Mapping[str, Any]]) -> list[int]:
        """Insert the child jobs unless the spawn is already recorded, and return their ids in order."""
        input_list = list(inputs)
        with self._calls.durable(), self._run.engine():
            name = self._calls.qualify(name)
            step_name = names.spawn_step(name)
            self._calls.link(step_name)
            self._steps.track_name(step_name)
            step = self._steps.find(step_name)
            if step is None:
                self._steps.check_status()
                # An outage may end in a failover that loses the children, so a retry starts with the insert.
                self._steps.retry(
                    lambda: self._steps.record_once(step_name, self._insert(name, job, input_list))
                )
                step = self._steps.find(step_name)
                assert step is not None
            ids = _read_ids(step)
            # A failover can lose the children of an earlier spawn and give their IDs to this one's.
            if lost := [n for n in ids if self._calls.spawn_of_child.setdefault(n, name) != name]:
                self._raise_gone(lost)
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
        for start in range(0, len(rows), INSERT_BATCH):
            self._steps.retry(partial(self._insert_chunk, rows[start : start + INSERT_BATCH]))
        return self._find_child_ids(name, len(rows))

    def _build_rows(self, name: str, job: ChildJob, inputs: Sequence[Mapping[str, Any]]) -> list[NewJob]:
        """Build all rows up front, so that an invalid input prevents every insert."""
        services, parent_id = self._services, self._run.job.id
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

    def _insert_chunk(self, rows: Sequence[NewJob]) -> None:
        services = self._services
        with wrap_insert(rows, services.options.meta_sources) as pending, services.gate:
            try:
                pending.inserted = services.storage.insert_jobs(pending.jobs, now=services.clock.now())
            except JobNotFound:
                raise LeaseLost from None
        call_hook(services.hooks.jobs_enqueued, rows, pending.inserted)

    def _find_child_ids(self, name: str, count: int) -> list[int]:
        """Look up the child ids by unique key, and check that no earlier attempt spawned more children."""
        parent_id = self._run.job.id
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

    def wait(self, name: str | None, *, return_exceptions: bool) -> list[JSON]:
        """Return the results of the child jobs, or park until they have all finished."""
        with self._calls.durable(), self._run.engine():
            spawns, steps = self._select_spawns(name), self._steps.history.steps
            ids = [job_id for spawn in spawns for job_id in _read_ids(steps[names.spawn_step(spawn)])]
            outcomes = {n: _read_outcome(step) for n in ids if (step := steps.get(f"{CHILD}{n}"))}
            if own_ids := [job_id for job_id in ids if job_id not in outcomes]:
                outcomes |= self._wait_for_outcomes(spawns, own_ids)
            if get_child_meta(self._run.job):
                # Stop before the job can act on failures that a higher budget would undo.
                self._steps.check_status()
        results = [_decode_result(outcomes[job_id]) for job_id in ids]
        failures = [result for result in results if isinstance(result, JobError)]
        if failures and not return_exceptions:
            raise ChildrenFailed(failures, results)
        return results

    def _select_spawns(self, name: str | None) -> list[str]:
        """Return the spawn with this name, or all spawns so far of the job or the enclosing ``@step`` call."""
        frame, history = self._calls.frame, self._steps.history
        if name is not None:
            for outer in frame.chain():
                spawn = join_path(outer.step.name if outer.step else "", name)
                if self._has_spawned(names.spawn_step(spawn)):
                    return [spawn]
        steps = history.nested_in(frame.step.name) if frame.step else self._steps.names()
        spawns = [step.removeprefix(_SPAWN_PREFIX) for step in steps if self._has_spawned(step)]
        if name is not None:
            known = ", ".join(map(repr, spawns)) or "none"
            raise ValueError(f"Unknown spawn {name!r} in wait_children(). Spawns so far: {known}.")
        return spawns

    def _has_spawned(self, step: str) -> bool:
        history = self._steps.history
        return step.startswith(_SPAWN_PREFIX) and step in history.used and step in history.steps

    def _wait_for_outcomes(self, spawns: Sequence[str], ids: Sequence[int]) -> dict[int, ChildOutcome]:
        self._park_if_unfinished(spawns)
        parent_id = self._run.job.id
        outcomes = self._steps.retry(lambda: self._services.storage.child_outcomes(parent_id, ids))
        by_id = {outcome.job_id: outcome for outcome in outcomes}
        if missing := [job_id for job_id in ids if job_id not in by_id]:
            self._raise_gone(missing)
        if not all(is_terminal(outcome.state) for outcome in outcomes):
            # A child job was retried between the two queries.
            self._park_if_unfinished(spawns)
            return self._wait_for_outcomes(spawns, ids)
        return by_id

    def _raise_gone(self, ids: list[int]) -> NoReturn:
        """Raise ``ChildrenGone``, or restart the run if a failover lost a spawn that it remembers."""
        self._steps.check_status()
        job_id = self._run.job.id
        stored = {step.name for step in self._steps.retry(lambda: self._services.storage.get_steps(job_id))}
        if not stored.issuperset(map(names.spawn_step, self._recorded_spawns())):
            raise Snooze(self._services.clock.now())
        raise ChildrenGone(job_id, ids)

    def _park_if_unfinished(self, spawns: Sequence[str]) -> None:
        if not self._has_unfinished(spawns):
            return
        self._record_wait(spawns)
        if self._recheck_unfinished(spawns):
            raise self._park()

    def _record_wait(self, spawns: Sequence[str]) -> None:
        """Record the awaited spawns, so that a woken parent can check them before its code starts."""
        if not self._awaited_spawns().issuperset(spawns):
            steps = (names.await_until_step(names.CHILDREN_SIGNAL, number) for number in itertools.count(1))
            step = next(step for step in steps if self._steps.find(step) is None)
            self._steps.record(step, {**wait_record(until=None), "spawns": list(spawns)})

    def _awaited_spawns(self) -> set[str]:
        waits = [step for step in self._steps.names() if step.startswith(CHILDREN_WAIT)]
        return {name for step in waits for name in _read_spawns(self._steps.find(step))}

    def _recheck_unfinished(self, spawns: Sequence[str]) -> bool:
        """Clear the stale wake-up signal, then return whether any child job is still unfinished (§8.4)."""
        services = self._services

        def clear() -> None:
            with services.gate:
                services.storage.clear_signal_in_run(
                    self._run.lease, self._scope, names.CHILDREN_SIGNAL, now=services.clock.now()
                )

        self._steps.retry(clear)
        return self._has_unfinished(spawns)

    def _has_unfinished(self, spawns: Sequence[str]) -> bool:
        parent_id = self._run.job.id
        # When every spawn is awaited, the query can use the parent index without comparing unique keys.
        only = None if self._recorded_spawns() <= set(spawns) else list(spawns)
        return self._steps.retry(lambda: self._services.storage.has_incomplete_child(parent_id, spawns=only))

    def _recorded_spawns(self) -> set[str]:
        return {
            step.removeprefix(_SPAWN_PREFIX) for step in self._steps.names() if step.startswith(_SPAWN_PREFIX)
        }

    def _park(self) -> Park:
        return Park(scope=self._scope, name=names.CHILDREN_SIGNAL, read_scopes=(self._scope,))

    @property
    def _scope(self) -> str:
        return names.job_scope(self._run.job.id)

    def park_again(self) -> Park | None:
        """Return a ``Park`` if the job was woken while some awaited child jobs are still unfinished."""
        spawns = self._awaited_spawns()
        if not spawns or not self._has_unfinished(sorted(spawns)):
            return None
        return self._park() if self._recheck_unfinished(sorted(spawns)) else None


def encode_outcome(outcome: ChildOutcome) -> bytes:
    """Encode a child's outcome for a fork's history. The result may be in another SDK's format."""
    return envelope.encode({**asdict(outcome), "result": base64.b64encode(outcome.result or b"").decode()})


def _read_outcome(step: Step) -> ChildOutcome:
    fields = envelope.decode(step.value)
    return ChildOutcome(result=base64.b64decode(fields.pop("result")) or None, **fields)


def _decode_result(outcome: ChildOutcome) -> JSON:
    if outcome.state == "succeeded":
        value = envelope.decode(outcome.result)
        check_result_not_erased(outcome.job_id, value)
        return value
    return job_error(
        outcome.job_id,
        outcome.kind,
        outcome.state,
        outcome.errors,
        attempt=outcome.attempt,
        max_attempts=outcome.max_attempts,
    )


def _read_ids(step: Step) -> list[int]:
    value = envelope.decode(step.value)
    if not isinstance(value, list) or not all(type(job_id) is int for job_id in value):
        raise foreign_step_error(step)
    return value


def _read_spawns(step: Step | None) -> list[str]:
    value = None if step is None else envelope.decode_or_opaque(step.value)
    spawns = value.get("spawns") if isinstance(value, dict) else None
    return [name for name in spawns if isinstance(name, str)] if isinstance(spawns, list) else []
