"""Spawn child jobs (§8.4).

A spawn is recorded as a step whose value lists the child ids. Each child also has a unique key derived from
the spawn, so a crash between inserting the children and recording the step creates no duplicates.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, NoReturn

from django_belay.contract import envelope, names
from django_belay.contract.job import NewJob, Step
from django_belay.contract.refusals import recurring
from django_belay.engine.caller.step_definition import check_step_name
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.calls import earlier, path_checks
from django_belay.engine.durable.calls.identities import list_digests, list_kinds
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.steps import foreign_step_error
from django_belay.engine.durable.tasks import find_sequence
from django_belay.engine.durable.waits.payloads import using_keys
from django_belay.engine.enqueueing.former_keys import keep_former_keys
from django_belay.engine.enqueueing.placeholders import list_parameters
from django_belay.engine.enqueueing.refusals import check_new_keys
from django_belay.engine.enqueueing.rows import ChildJob, ChildRowBuilder, resolve_child, wrap_insert
from django_belay.engine.telemetry import call_hook, format_count
from django_belay.exceptions import (
    ChildrenGone,
    Conflict,
    InvalidInput,
    JobNotFound,
    LeaseLost,
    Snooze,
    SpawnChanged,
    StepReused,
)
from django_belay.inputs.containers import copy_value
from django_belay.records.child_work import AWAITED_KEY
from django_belay.records.lines import may_have_turn
from django_belay.records.reserved import CALLED, SERIAL_ANCESTOR_KEY, SPAWN, SPAWN_INPUT, UNDOING_KEY
from django_belay.records.retention import inherit_periods
from django_belay.records.shared_budget import get_child_meta, is_undoing
from django_belay.records.step_history import Header, read_value
from django_belay.records.tags import get_tags, inherit_tags
from django_belay.registry import get_key
from django_belay.storage.base import Inserted

#: Rows per insert. The first child jobs can run while later ones are still being inserted.
INSERT_BATCH = 1_000
#: The child ids of a spawn must fit in one step value of at most 1 MiB.
MAX_CHILDREN = 50_000
#: The prefixes of the records that show that a spawn has begun.
_BEGUN = (CALLED, SPAWN_INPUT, SPAWN)


class ChildJobs:
    """The child jobs that one run spawns. ``is_awaited`` says that the same call goes on to wait for them."""

    def __init__(self, job_run: DurableRun, *, is_awaited: bool = False) -> None:
        self._is_awaited = is_awaited
        self._job_run, self._run, self._services = job_run, job_run.run, job_run.services
        self._steps, self._calls, self._parent_id = job_run.steps, job_run.calls, job_run.job.id

    def spawn(self, name: str, job: ChildJob, inputs: Iterable[Mapping[str, Any]]) -> list[int]:
        """Insert the child jobs unless the spawn is already recorded, and return their ids in order."""
        check_step_name(name)
        input_list, originals = _collect(inputs)
        kind = resolve_child(job, self._services.registry)[0]
        name = self._calls.numbering.qualify(name)
        step_name = names.spawn_step(name)
        self._calls.note_call(step_name)
        with self._calls.durable(), self._run.engine():
            if input_list and self._is_new(name):
                self.check_new(f"a spawn of {kind}")
            self._calls.numbering.link(step_name)
            identities = self._identify(job, input_list)
            if originals and not self._run.is_first:  # Releases before 1.5 made no copies.
                identities += self._identify(job, originals)
            self._check_history(name, identities, len(input_list))
            self._steps.blocks.record_ended(self._steps)
            if self._steps.find(step_name) is None:
                self._calls.check_cancel()
                rows = self._build_rows(name, job, input_list)
                self._begin(name, identities[0], kind)
                # An outage may end in a failover that loses the children, so a retry starts with the insert.
                self._steps.retry(lambda: self._steps.record_once(step_name, self._insert(name, rows)))
            self._steps.blocks.add(step_name, self._steps)
            self._steps.track_name(step_name)
            ids = read_ids(self._steps.history.steps[step_name])
            # A failover can lose the children of an earlier spawn and give their IDs to this one's.
            lost = [n for n in ids if self._calls.numbering.spawn_of_child.setdefault(n, name) != name]
            if lost:
                self.raise_gone(lost)
            return ids

    def _is_new(self, name: str) -> bool:
        """Return whether no run has begun this spawn."""
        return self._steps.history.steps.keys().isdisjoint(prefix + name for prefix in _BEGUN)

    def check_new(self, description: str) -> None:
        """Refuse a child job that may repeat work, or that would outlive a rollback. Call this before any record."""
        if self._steps.history.loaded:
            self._job_run.refusals.check_job(description)
        if self._services.hooks.find_block():
            self._job_run.refusals.reject(
                f"made {description} inside atomic(), where a rollback can't discard the child job.",
                "Start the child job after the block, or use enqueue(), which is part of the transaction.",
            )

    def _identify(self, job: ChildJob, inputs: Sequence[Mapping[str, Any]]) -> list[str]:
        services, data = self._services, fingerprint(inputs)
        kind, _, options = resolve_child(job, services.registry)
        texts, is_secret = (f"{name} {data}" for name in list_kinds(services, kind)), bool(options.encrypted)
        with using_keys(self._job_run):
            return [one for text in texts for one in list_digests(services, text, is_secret=is_secret)]

    def _check_history(self, name: str, identities: Sequence[str], count: int) -> None:
        """Reject or report a spawn whose name belongs to a different one."""
        step, record = self._steps.history.steps.get(SPAWN + name), self._steps.find(SPAWN_INPUT + name)
        has_changed = (
            read_value(record)["input"] not in identities if record else step and len(read_ids(step)) != count
        )
        if has_changed and self._steps.is_tracked(SPAWN + name):
            raise self._calls.replace_stop(
                StepReused(
                    f"Job {self._run.job.id} used the name {name!r} for two different spawns. Give each spawn its "
                    "own name, for example by adding the number of the batch."
                )
            )
        if has_changed:
            problem = (
                f"It passed other inputs to spawn {name!r}, or another job, but got the original child jobs."
            )
            self._calls.diverge(problem, path_checks.CURE)

    def _begin(self, name: str, identity: str, kind: str) -> None:
        """Record the spawn's identity, unless it has one. Either way, check that the run may continue."""
        history = self._steps.history
        if history.steps.keys().isdisjoint((CALLED + name, SPAWN_INPUT + name)):
            path = find_sequence(self._calls.sequence).path
            value = {"step": SPAWN + name, "number": 1, "input": identity, "kind": kind, "by": path}
            value |= {AWAITED_KEY: True} if self._is_awaited else {}
            value |= earlier.note_settled(self._calls, self._run.job)
            self._steps.record(SPAWN_INPUT + name, Header(parents=self._calls.sequence.parents).wrap(value))
        elif CALLED + name not in history.steps or history.is_loaded(CALLED + name):
            self._steps.check_boundary()  # Otherwise, ctx.call() has just checked by writing that record.
        self._calls.check_cancel()

    def _insert(self, name: str, rows: Sequence[NewJob]) -> list[int]:
        inserted: list[Inserted] = []
        started_at = self._services.clock.now()
        for start in range(0, len(rows), INSERT_BATCH):
            inserted += self._steps.retry(partial(self._insert_chunk, rows[start : start + INSERT_BATCH]))
        # One statement that added every row is not a partial insert, and no earlier run can have added more.
        is_whole = 0 < len(rows) <= INSERT_BATCH and not any(child.duplicate for child in inserted)
        if is_whole and self._run.is_first:
            self._job_run.spawned_at = started_at
        if is_whole and (self._run.is_first or CALLED + name in self._steps.history.steps):
            return [child.job_id for child in inserted]
        return self._find_child_ids(name, len(rows))

    def _build_rows(self, name: str, job: ChildJob, inputs: Sequence[Mapping[str, Any]]) -> Sequence[NewJob]:
        """Build all rows up front, so that an invalid input prevents every insert."""
        if len(inputs) > MAX_CHILDREN:
            raise recurring(
                InvalidInput(
                    f"got more inputs than the limit of {MAX_CHILDREN:,}; "
                    "split them across spawns with different names",
                    path=f"spawn {name!r}",
                )
            )
        services, parent_id = self._services, self._parent_id
        encrypts = self._steps.is_secret and self._may_encrypt(job, inputs)
        builder = ChildRowBuilder(
            job, services.registry, services.options, now=services.clock.now(), encrypts=encrypts
        )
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
        inherited = get_child_meta(self._run.job, is_cancelled=self._calls.cleanup.is_requested)
        is_undo = self._calls.cleanup.is_requested or is_undoing(self._run.job)
        if is_undo and any(quotas[0].is_cap for quotas in services.options.rates.values()):
            inherited[UNDOING_KEY] = True
        if may_have_turn(self._run.job):
            inherited[SERIAL_ANCESTOR_KEY] = True
        if rows:
            inherited |= inherit_periods(self._run.job.meta, rows[0].meta)
        rows = [replace(row, meta={**row.meta, **inherited}) for row in rows] if inherited else rows
        if services.options.tags or get_tags(self._run.job.meta):
            rows = [replace(row, meta=inherit_tags(row.meta, self._run.job.meta)) for row in rows]
        check_new_keys(rows, services.options)
        return self._steps.retry(lambda: keep_former_keys(rows, services.storage))

    def _may_encrypt(self, job: ChildJob, inputs: Sequence[Mapping[str, Any]]) -> bool:
        """Return whether child jobs can inherit encryption, and still share a line or a partition with plain jobs."""
        services = self._services
        kind, _, options = resolve_child(job, services.registry)
        definition = services.registry.find(kind)
        if definition is None or definition.extension or options.encrypted is not None:
            return False
        if options.serial and get_key(options.serial.key) is True:
            return False
        queue = options.queue
        partition = services.queues.get_limits(queue).partition or services.options.partitions.get(queue)
        if partition is None or partition.column != "input":
            return True
        passed = (partition.key in one for one in inputs if isinstance(one, Mapping))
        return partition.key not in list_parameters(definition) and not any(passed)

    def _insert_chunk(self, rows: Sequence[NewJob]) -> Sequence[Inserted]:
        services = self._services
        with wrap_insert(rows, services.options.meta_sources) as pending, services.gate:
            try:
                pending.inserted = services.storage.insert_jobs(pending.jobs, now=services.clock.now())
            except JobNotFound:
                raise LeaseLost from None
        services.wake_claims()  # Notifications are throttled.
        call_hook(services.hooks.jobs_enqueued, rows, pending.inserted)
        return pending.inserted

    def _find_child_ids(self, name: str, count: int) -> list[int]:
        """Look up the child ids by unique key, and check that no earlier attempt spawned more children."""
        parent_id = self._parent_id
        keys = [names.spawn_key(parent_id, name, index) for index in range(count + 1)]
        ids_by_key = self._steps.retry(lambda: self._services.storage.find_spawned(parent_id, keys))
        if keys.pop() in ids_by_key:
            error = SpawnChanged(
                f"Job {parent_id} passed {format_count(count, 'input')} to spawn {name!r}, but an earlier "
                "attempt passed more. Compute the inputs in a step so that every attempt uses the same ones."
            )
            raise self._calls.mismatch(
                error, f"It passed fewer inputs to spawn {name!r} than an earlier run."
            )
        missing = [key for key in keys if key not in ids_by_key]
        if missing:
            self._steps.check_status()  # This job may have been lost together with its children.
            raise Conflict(
                f"Spawn {name!r} of job {parent_id} is missing {format_count(len(missing), 'child job')} "
                f"after the insert. Another job may hold the unique key {missing[0]!r}."
            )
        return [ids_by_key[key] for key in keys]

    def raise_gone(self, ids: list[int]) -> NoReturn:
        """Raise ``ChildrenGone``, or restart the run if a failover lost a spawn that it remembers."""
        self._steps.check_status()
        job_id = self._run.job.id
        stored = {step.name for step in self._steps.retry(lambda: self._services.storage.get_steps(job_id))}
        recorded = (step for step in self._steps.names() if step.startswith(SPAWN))
        if self._parent_id == job_id and not stored.issuperset(recorded):
            raise Snooze(self._services.clock.now())
        raise ChildrenGone(job_id, ids)

    def list_spawns(self) -> set[str]:
        """Return the names of the spawns that have begun. One that was interrupted may already have child jobs."""
        steps = [step for step in self._steps.names() if step.startswith(_BEGUN)]
        return {step.removeprefix(prefix) for step in steps for prefix in _BEGUN if step.startswith(prefix)}


def _collect(inputs: Iterable[Mapping[str, Any]]) -> tuple[list[Mapping[str, Any]], list[Mapping[str, Any]]]:
    """Return the inputs as they were yielded and, if an iterator may have changed them since, as they are now."""
    if type(inputs) in (list, tuple):
        return list(inputs), []
    pairs = [(copy_value(input), input) for input in islice(inputs, MAX_CHILDREN + 1)]  # It may be endless.
    return [copy for copy, _ in pairs], [original for _, original in pairs]


def read_ids(step: Step) -> list[int]:
    value = envelope.decode(step.value)
    if not isinstance(value, list) or not all(type(job_id) is int for job_id in value):
        raise foreign_step_error(step)
    return value
