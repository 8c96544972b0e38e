"""Wait for child jobs without holding a thread (§8.4).

A child job that has succeeded stays so, and later runs read its result again. A failed one can be retried, so its
failure is recorded once the parent moves past it.

A finishing child sends its parent the ``CHILDREN_SIGNAL``, which only serves to wake it: the outcomes are read from
the children's rows. A parent that parks on this wait alone records which spawns it waits for. When it is woken while
some of them are unfinished, ``park_again()`` can then park it without running its code.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, replace
from datetime import datetime, timedelta

from django_belay.contract import envelope, names
from django_belay.contract.job import JSON, Step
from django_belay.contract.outcome import Awaiting
from django_belay.contract.state import is_terminal
from django_belay.engine.durable.children.awaited_undos import wait_for_children
from django_belay.engine.durable.children.child_jobs import ChildJobs, read_ids
from django_belay.engine.durable.children.deadlocks import cancel_deadlocked
from django_belay.engine.durable.children.failed_children import resume_cancelled, retry_failed
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.child_outcomes import read_outcome
from django_belay.engine.durable.suspension import Wait
from django_belay.engine.durable.waits.payloads import unprotect
from django_belay.exceptions import ChildrenFailed, JobError
from django_belay.records.child_work import (
    HAS_CHILD_WORK,
    WAITED_FOR,
    is_cancelled_with_parent,
    list_awaited_spawns,
    read_spawns,
)
from django_belay.records.compensations import DECLARED
from django_belay.records.encrypted_errors import decrypt_errors, read_job_error
from django_belay.records.erasure import check_result_not_erased
from django_belay.records.lines import may_have_turn
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import (
    ATTEMPT_STEP,
    CALLED,
    CHILD,
    CHILD_FAILURES,
    CHILDREN_WAIT,
    RAISED,
    SPAWN,
    WOKE,
)
from django_belay.records.shared_budget import get_child_meta
from django_belay.records.step_history import (
    Header,
    await_until_step,
    join_path,
    read_header,
    read_value,
    without_until,
)
from django_belay.records.wait_record import wait_record
from django_belay.storage.base import ChildOutcome
from django_belay.storage.base.continuations import get_latest

#: For up to this many child jobs, reading their outcomes replaces the query for an unfinished one.
FEW_CHILDREN = 10
#: How long an insert shows that its child jobs are unfinished. A failover, which could lose them, takes longer.
FRESH_SPAWN = timedelta(milliseconds=50)


class ChildrenWait(Wait[list[JSON]]):
    """One ``ctx.wait_children()`` call."""

    is_implied = True

    def __init__(self, job_run: DurableRun, name: str | None, *, return_exceptions: bool) -> None:
        self._job_run = job_run
        self._steps = job_run.steps
        self._calls = job_run.calls
        self._return_exceptions = return_exceptions
        self.spawns = self._spawns = self._select_spawns(name)
        call = self._calls.numbering.local_name("children")
        history = self._steps.history
        self.name = WOKE + call
        self._failures = CHILD_FAILURES + call
        self.signal = _get_signal(job_run)
        self._header = Header(parents=self._calls.sequence.parents)
        self._ids = _list_ids(job_run, self._spawns)

        # Whether the run has recorded nothing since it spawned the children, which are then rarely finished.
        latest = [step for step in self._steps.names()[-1:] if not history.is_loaded(step)]
        self._is_new = bool(self._ids) and latest == list(map(names.spawn_step, self._spawns))

        # Some outcomes are in the history: those that a fork has copied, and failures that the job has handled.
        self._outcomes: dict[int, ChildOutcome] = {}
        for job_id in self._ids:
            copied = history.steps.get(f"{CHILD}{job_id}")
            if copied:
                self._outcomes[job_id] = read_outcome(copied)
        failures = [fields for step in self._list_failure_records() for fields in read_value(step)]
        self._outcomes |= {fields["job_id"]: ChildOutcome(**fields) for fields in failures}
        self._has_recorded_failures = bool(failures)

        # If the job parked on these spawns, it has now reached that wait again.
        last_wait = _find_last_wait(job_run)
        if last_wait and set(read_spawns(last_wait)) <= set(self._spawns):
            history.used.add(without_until(last_wait.name))

        self._was_cancelled = self._calls.cleanup.is_requested
        if self._was_cancelled:
            self._note_awaited()

    def _note_awaited(self) -> None:
        """Record that the job waits for these spawns, if it may have undos and no other record says so."""
        steps = self._steps
        may_undo = steps.defers_cancel or DECLARED in steps.history.steps
        if may_undo and not (steps.is_read_only or self._calls.cleanup.is_cleanup_job):
            unnoted = [spawn for spawn in self._spawns if CALLED + spawn not in steps.history.steps]
            noted = list_awaited_spawns(list(steps.history.steps.values())) if unnoted else ()
            for spawn in unnoted:
                if spawn not in noted and WAITED_FOR + spawn not in steps.history.steps:
                    steps.record_quietly(WAITED_FOR + spawn, None)

    def _list_failure_records(self) -> Iterator[Step]:
        for number in itertools.count(1):
            step = self._steps.find(f"{self._failures}:{number}")
            if step is None:
                return
            yield step

    def _select_spawns(self, name: str | None) -> list[str]:
        """Return the spawn with this name, or all spawns so far of the job or the enclosing ``@step`` call."""
        sequence, history = self._calls.sequence, self._steps.history
        if name is not None:
            for outer in sequence.chain():
                spawn = join_path(outer.step.name if outer.step else "", name)
                if self._has_spawned(names.spawn_step(spawn)):
                    return [spawn]
        steps = history.nested_in(sequence.step.name) if sequence.step else self._steps.names()
        spawns = [step.removeprefix(SPAWN) for step in steps if self._has_spawned(step)]
        spawns = [spawn for spawn in spawns if CALLED + spawn not in history.steps]
        if name is not None:
            known = ", ".join(map(repr, spawns)) or "none"
            raise ValueError(f"Unknown spawn {name!r} in wait_children(). Spawns so far: {known}.")
        return spawns

    def _has_spawned(self, step: str) -> bool:
        history = self._steps.history
        return step.startswith(SPAWN) and step in history.used and step in history.steps

    def has_ended(self) -> bool:
        is_reopened = (
            f"{self._failures}:1" in self._steps.history.stored_names and not self._has_recorded_failures
        )
        # Like a step that would run again, it gets Cancel.
        if is_reopened and self._calls.cleanup.is_requested:
            return False
        # The children may have been retried together with a parent that did not handle their failure.
        return self._steps.find(self.name) is not None and self.poll()

    def poll(self) -> bool:
        unknown_ids = [job_id for job_id in self._ids if job_id not in self._outcomes]
        if unknown_ids and not self._load_outcomes(unknown_ids):
            return False
        has_failure = any(outcome.state != "succeeded" for outcome in self._outcomes.values())
        if has_failure and not self._has_recorded_failures:
            self._note_awaited()  # The undos of a failed child come first.
        shares_budget = bool(get_child_meta(self._job_run.job))
        if shares_budget and (has_failure or not self._steps.history.is_replaying()):
            # Stop before the job can act on failures that a higher budget would undo.
            self._steps.check_status()
        return True

    def _load_outcomes(self, ids: Sequence[int]) -> bool:
        """Read the outcomes of these child jobs, and return true, if they have all finished."""
        job_run = self._job_run
        self.signal, self.deadline, self.must_park = _get_signal(job_run), None, False
        if self._is_new and not self.is_contested:
            return False  # prepare_to_park() decides whether to check them.
        is_large = len(ids) > FEW_CHILDREN and not self._has_recorded_failures
        if is_large and _has_unfinished(job_run, self._spawns):
            return False
        outcomes = read_outcomes(job_run, ids)
        if not all(is_terminal(outcome.state) for outcome in outcomes.values()):
            return False
        missing = [job_id for job_id in ids if job_id not in outcomes]
        if missing:
            ChildJobs(job_run).raise_gone(missing)
        cancelled = [pk for pk, outcome in outcomes.items() if is_cancelled_with_parent(outcome)]
        if cancelled and not (self._was_cancelled or self._steps.is_read_only):
            self._steps.check_status()  # A parent is cancelled before its children, so this shows whether it was.
            if self._calls.cleanup.is_requested:
                return False
            if resume_cancelled(job_run, cancelled):
                return self._load_outcomes(ids)
        if retry_failed(job_run, self._spawns, outcomes):
            return self._load_outcomes(ids)
        if self._awaits_undos([pk for pk, outcome in outcomes.items() if outcome.state != "succeeded"]):
            return False
        self._outcomes |= outcomes
        if job_run.succeeded:  # The run keeps only the outcomes that no wait has used.
            for job_id in ids:
                job_run.succeeded.pop(job_id, None)
        return True

    def _awaits_undos(self, failed_ids: Sequence[int]) -> bool:
        """Wait for a cleanup job of these children instead, if there is one. A cancelled job's own cleanup does so."""
        job_run = self._job_run
        if not failed_ids or self._steps.is_read_only or self._calls.cleanup.is_requested:
            return False
        wait = self._steps.retry(lambda: wait_for_children(job_run.services, job_run.run.job, failed_ids))
        if wait:
            self.signal, self.deadline, self.must_park = replace(wait, deadline=None), wait.deadline, True
        return wait is not None

    def prepare_to_park(self, *, is_alone: bool) -> bool:
        last = _find_last_wait(self._job_run)
        if is_alone and not (last and read_spawns(last) == self._spawns):
            # This lets a woken parent check its children before its code starts.
            steps = (await_until_step(names.CHILDREN_SIGNAL, number) for number in itertools.count(1))
            step = next(step for step in steps if step not in self._steps.history.steps)
            self._steps.record(step, {**wait_record(until=None), "spawns": self._spawns})
        if not is_alone:
            self._note_awaited()
        job_run = self._job_run
        if may_have_turn(job_run.run.job) and not self._steps.is_read_only:
            ids_of_other_waits = () if is_alone else job_run.awaited_ids
            job_run.awaited_ids = {*ids_of_other_waits, *self._ids}
            storage = job_run.services.storage
            job_run.write(cancel_deadlocked, storage, job_run.run.job, job_run.job.id, job_run.awaited_ids)
        is_new = self._is_new
        self._is_new = False
        # The park finds the signal of any child that has finished since a fresh insert (§7).
        return not (is_new and is_alone and self._is_first_spawn_fresh())

    def clear_wake_up(self) -> None:
        _clear_wake_up(self._job_run)

    def _is_first_spawn_fresh(self) -> bool:
        """Return whether the job has only just got its first children, so that no earlier one left a signal."""
        job_run = self._job_run
        if job_run.spawned_at is None or len(ChildJobs(job_run).list_spawns()) > 1:
            return False
        return abs(job_run.services.clock.now() - job_run.spawned_at) < FRESH_SPAWN

    def get_end_time(self) -> datetime:
        storage, job = self._job_run.services.storage, self._job_run.job
        ids = {n for n in self._ids if f"{CHILD}{n}" not in self._steps.history.steps}
        children = self._steps.retry(
            lambda: storage.children(job.id) if len(ids) > 1 else [get_latest(storage, n) for n in ids]
        )
        times = (child.finished_at for child in children if get_first_id(child) in ids and child.finished_at)
        return max(times, default=job.inserted_at)

    def record(self) -> None:
        if self.is_contested:
            self._steps.record(self.name, self._header.wrap(None))

    def result(self) -> list[JSON]:
        results = [_decode_result(self._job_run, self._outcomes[job_id]) for job_id in self._ids]
        failures = [result for result in results if isinstance(result, JobError)]
        error = ChildrenFailed(failures, results) if failures and not self._return_exceptions else None
        if not self._has_recorded_failures:
            outcomes = [self._outcomes[job_id] for job_id in self._ids]
            for number, part in enumerate(_split_failures(outcomes), 1):
                self._calls.deferred.add(f"{self._failures}:{number}", self._header, part, error)
        elif error is not None:
            self._calls.deferred.failures.add(error)
        if error is None:
            return results
        try:
            raise error
        finally:
            del error  # Its traceback refers to this frame.


def park_again(job_run: DurableRun) -> Awaiting | None:
    """Return the wait of a job that was woken although the children that it alone waits for are unfinished."""
    # A job that was retried may have a new place in its line, so it must look for a deadlock again.
    must_replay = job_run.run.is_first or (job_run.run.job.errors and may_have_turn(job_run.run.job))
    if must_replay:
        return None
    spawns = read_spawns(_find_last_wait(job_run))
    if not spawns:
        return None
    ids = _list_ids(job_run, spawns)

    def must_wait() -> bool:
        if len(ids) > FEW_CHILDREN:
            return _has_unfinished(job_run, spawns)
        return not all(is_terminal(outcome.state) for outcome in read_outcomes(job_run, ids).values())

    if not must_wait():
        return None
    _clear_wake_up(job_run)  # Check again afterwards, or the last child's signal could be lost (§8.4).
    return _get_signal(job_run) if must_wait() else None


def _list_ids(job_run: DurableRun, spawns: Iterable[str]) -> list[int]:
    steps = (job_run.steps.history.steps.get(names.spawn_step(spawn)) for spawn in spawns)
    return [job_id for step in steps if step for job_id in read_ids(step)]


def read_outcomes(job_run: DurableRun, ids: Sequence[int]) -> dict[int, ChildOutcome]:
    """Return the outcomes of those child jobs that exist. A run's first query includes the calls it replays."""
    storage = job_run.services.storage
    parent_id = job_run.job.id
    replayed_calls = []
    succeeded = job_run.succeeded
    if succeeded is None:
        succeeded = job_run.succeeded = {}
        replayed_calls = _list_replayed_calls(job_run)

    outcomes = {}
    unread = []
    for job_id in ids:
        outcome = succeeded.get(job_id)
        if outcome:
            outcomes[job_id] = outcome
        else:
            unread.append(job_id)
    if unread:
        unread += _list_ids(job_run, replayed_calls)
        found = job_run.steps.retry(lambda: storage.child_outcomes(parent_id, unread))
        succeeded |= {outcome.job_id: outcome for outcome in found if outcome.state == "succeeded"}
        outcomes |= {outcome.job_id: outcome for outcome in found}
    return {job_id: outcomes[job_id] for job_id in ids if job_id in outcomes}


def _list_replayed_calls(job_run: DurableRun) -> list[str]:
    """Return the spawns of the recorded ``ctx.call()`` calls. Those inside a finished step are not made again."""
    steps = job_run.steps.history.steps
    headers = {name: read_header(steps[name]) for name in list(steps) if name.startswith(CALLED)}
    return [
        name.removeprefix(CALLED)
        for name, header in headers.items()
        if header and steps.keys().isdisjoint(header.parents)
    ]


def _find_last_wait(job_run: DurableRun) -> Step | None:
    """Return the record of a wait for child jobs, if the job has recorded no call since."""
    steps = job_run.steps.history.steps
    ignored = (ATTEMPT_STEP, RAISED, HAS_CHILD_WORK)
    last = next((name for name in reversed(list(steps)) if not name.startswith(ignored)), "")
    return steps[last] if last.startswith(CHILDREN_WAIT) else None


def _get_signal(job_run: DurableRun) -> Awaiting:
    scope = names.job_scope(job_run.job.id)
    return Awaiting(scope=scope, name=names.CHILDREN_SIGNAL, read_scopes=(scope,))


def _clear_wake_up(job_run: DurableRun) -> None:
    storage, scope = job_run.services.storage, names.job_scope(job_run.job.id)
    job_run.write(storage.clear_signal_in_run, job_run.run.lease, scope, names.CHILDREN_SIGNAL)


def _has_unfinished(job_run: DurableRun, spawns: Sequence[str]) -> bool:
    storage, parent_id = job_run.services.storage, job_run.job.id
    # When every spawn is awaited, the query can use the parent index without comparing unique keys.
    only = None if ChildJobs(job_run).list_spawns() <= set(spawns) else list(spawns)
    return job_run.steps.retry(lambda: storage.has_incomplete_child(parent_id, spawns=only))


def _split_failures(outcomes: Sequence[ChildOutcome]) -> list[list[JSON]]:
    """Return the failures, each with its last error, in lists that fit in a step."""
    parts: list[list[JSON]] = []
    size = envelope.MAX_STEP_BYTES  # The first failure therefore starts a list.
    for outcome in outcomes:
        if outcome.state != "succeeded":
            errors = outcome.errors[-1:] if isinstance(outcome.errors, list) else outcome.errors
            fields = {**asdict(outcome), "result": None, "errors": errors}
            length = len(envelope.encode(fields))
            size += length
            if size > envelope.MAX_STEP_BYTES // 2:
                parts.append([])
                size = length
            parts[-1].append(fields)
    return parts


def _decode_result(job_run: DurableRun, outcome: ChildOutcome) -> JSON:
    if outcome.state == "succeeded":
        value = unprotect(job_run, envelope.decode(outcome.result))
        check_result_not_erased(outcome.job_id, value)
        return value
    # A child that only inherits encryption hides nothing from its parent, whose own errors are encrypted.
    definition, keys = job_run.services.registry.find(outcome.kind), job_run.steps.keys
    is_inherited = job_run.steps.is_secret and definition and not definition.options.encrypted
    return read_job_error(
        outcome.job_id,
        outcome.kind,
        outcome.state,
        decrypt_errors(outcome.errors, keys) if is_inherited else outcome.errors,
        keys,
        attempt=outcome.attempt,
        max_attempts=outcome.max_attempts,
    )
